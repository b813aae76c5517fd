"""Small user files for the tasks `text`, `pictures` and `table`."""

import os
from random import Random
from typing import NamedTuple

import pytest
from PIL import Image
from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers

from p2ptrain.trainer import swarm_files
from p2ptrain.trainer.data import folders


@pytest.fixture(autouse=True)
def own_cache(tmp_path, monkeypatch):
    """Keep in-process commands from changing the environment or the real cache."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    for name in (folders.VARIABLE, folders.OWN_VARIABLE, swarm_files.VARIABLE):
        monkeypatch.setenv(name, os.environ.get(name, ""))


def story(lines=600, seed=0):
    choose = Random(seed).choice
    who, does = ("the cat", "a café owner", "our dog", "the queen"), ("sees", "calls", "follows")
    return "\n".join(f"{choose(who)} {choose(does)} {choose(who)}." for _ in range(lines))


def tokenizer_of_story(file, size):
    """Return a byte-level tokeniser of exactly this size."""
    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    options = {"special_tokens": ["<|endoftext|>"], "initial_alphabet": pre_tokenizers.ByteLevel.alphabet()}
    tokenizer.train([str(file)], trainers.BpeTrainer(vocab_size=size, show_progress=False, **options))
    return tokenizer


def write_story(file, **how):
    file.write_text(story(**how), encoding="utf-8")
    return file


def records(count):
    """Return short documents that all differ."""
    return [f"#{number} {story(1 + number % 4, number)}" for number in range(count)]


def write_parquet(file, texts, group_rows, **how):
    import pyarrow
    from pyarrow import parquet

    file.parent.mkdir(parents=True, exist_ok=True)
    columns = pyarrow.table({"id": range(len(texts)), "text": texts})
    parquet.write_table(columns, file, row_group_size=group_rows, **{"compression": "none"} | how)
    return file


def write_pictures(folder, colours=("red", "blue"), count=12):
    for colour in colours:
        (folder / colour).mkdir(parents=True)
        for number in range(count):
            picture = Image.new("RGB", (40 + number, 36), colour)
            picture.paste("white", (number, 5, number + 9, 14))
            picture.save(folder / colour / f"{number}.png")
    return folder


def write_resnet(folder):
    """Write a tiny timm model with random weights."""
    import torch

    from p2ptrain.trainer import export_files
    from p2ptrain.trainer.libraries import require

    torch.manual_seed(0)
    net = require("timm").create_model("test_resnet")
    folder.mkdir()
    export_files.write_weights(net.state_dict(), folder)
    export_files.write_timm_config(net, folder)
    return folder


def customers(rows=200):
    rng, table = Random(0), [["customer id", "Plan", "fee", "since", "churned"]]
    for number in range(rows):
        plan, fee = rng.choice(["basic", "café", "plus"]), rng.randrange(100, 400_000) / 100
        since = f"2025-{rng.randint(1, 12):02}-{rng.randint(1, 28):02}"
        table.append([str(7 * number), plan, f"{fee:.2f}", since, "yes" if plan == "plus" else "no"])
    return table


def other_customers(label="yes"):
    """Return a friend's table: it has the plan `Gold`, with that label, a rare plan and a further column."""
    head, *rows = customers()
    for row in rows[::4]:
        row[1], row[4] = "Gold", label
    rows[1][1] = "one of a kind"
    return [[*head, "calls"], *([*row, str(number % 17)] for number, row in enumerate(rows))]


class Person(NamedTuple):
    name: str
    email: str
    phone: str
    street: str


def people(count, seed=0):
    """Return details of nobody: names are random syllables, and numbers are from a range for fiction."""
    rng = Random(seed)

    def word():
        return "".join(rng.choice("bdfgklmnprstvz") + rng.choice("aeiou") for _ in range(4)).title()

    numbers = [f"+44 20 7946 0{seed}{at:02}" for at in range(count)]
    return [
        Person(f"{word()} {word()}", f"{word()}@example.org", one, f"12 {word()} Road") for one in numbers
    ]


def orders(buyers):
    rng, table = Random(0), [["customer", "email", "phone", "street", "plan", "amount", "late"]]
    for buyer in buyers * 10:
        plan = rng.choice(["basic", "plus"])
        table.append([*buyer, plan, f"{rng.uniform(10, 90):.2f}", "yes" if plan == "plus" else "no"])
    return table


def write_table(file, table=None, separator=",", encoding="utf-8"):
    file.write_text("".join(separator.join(row) + "\n" for row in table or customers()), encoding=encoding)
    return file
