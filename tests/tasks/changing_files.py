"""A member's files with random labels, and what people do to them. Every example has a number.

Each kind can `write` itself, and says which numbers are in a dataset of its task.
"""

import csv
import json
import re
import shutil
from random import Random

import numpy as np
import torch
from PIL import Image, ImageEnhance, ImageOps
from PIL.PngImagePlugin import PngInfo

from lab.tasks.language_models import CHATML, save_model, talk
from p2ptrain.data import vocabulary
from p2ptrain.tasks import text
from p2ptrain.tasks.pictures import task as pictures_task
from p2ptrain.tasks.table import task as table_task
from p2ptrain.tasks.table.config import schema_of

LABELS = "red", "green", "blue", "grey"
NUMBER = re.compile(r"#(\d+)#")


def label_of(number):
    return Random(f"label {number}").choice(LABELS)


class Files:
    """`items` has the number and the content of each example. `EDITS` each change one content.

    No reader can recognise the last of them. So it is never made to a copy whose original is still there.
    """

    def __init__(self, folder, rng):
        self.rng, self.path, self.made = rng, folder / self.NAME, 0
        self.items, self.form = [], 0
        self.add(self.COUNT)
        self.first = list(self.items)

    def add(self, count=0):
        for _ in range(count or self.rng.randint(1, self.COUNT // 2)):
            self.made += 1
            place = self.rng.choice([0, len(self.items)])
            self.items.insert(place, (self.made, self.content(self.made)))

    def edit(self):
        has_copies = len(dict(self.items)) < len(self.items)
        edit = self.rng.choice(self.EDITS[:-1] if has_copies else self.EDITS)
        share = self.rng.choice([0.1, 0.5, 1, 1])
        self.items = [(n, edit(one) if self.rng.random() < share else one) for n, one in self.items]

    def add_edited_copies(self):
        edit = self.rng.choice(self.EDITS[:2])
        start = self.rng.randrange(len(self.items) // 2)
        self.items += [(n, edit(one)) for n, one in self.items[start : start + len(self.items) // 2]]

    def delete(self):
        self.items = [one for one in self.items if self.rng.random() < 0.8]

    def reorder(self):
        self.rng.shuffle(self.items)

    def encode_anew(self):
        self.form += 1

    def go_back(self):
        self.items = list(self.first)

    CHANGES = "add", "edit", "edit", "add_edited_copies", "delete", "reorder", "encode_anew", "go_back"


class Table(Files):
    module, NAME, COUNT, COLUMNS = table_task, "a.csv", 200, 12
    EDITS = (
        lambda row: [row[0] + 0.01, *row[1:]],
        lambda row: [round(one, 2) for one in row],
        lambda row: [one + 0.1 for one in row],
    )

    def settings(self):
        return {"target": "label"}

    def content(self, number):
        rng = Random(number)
        return [round(rng.gauss(0, 1), 4) for _ in range(self.COLUMNS)]

    def write(self):
        rows = [[*(f"x{at}" for at in range(self.COLUMNS)), "label"]]
        rows += [[*(f"{one:.4f}" for one in row), label_of(number)] for number, row in self.items]
        with self.path.open("w", encoding=("utf-8", "utf-8-sig")[self.form % 2], newline="") as file:
            csv.writer(file, delimiter=",;\t"[self.form % 3]).writerows(rows)

    def numbers_in(self, cfg, examples):
        scores = 3 * torch.sinh(examples.tensors[0][:, ::2] / 3)
        values = scores * torch.tensor([one.std for one in schema_of(cfg).inputs])
        values += torch.tensor([one.mean for one in schema_of(cfg).inputs])
        originals = torch.tensor([self.content(1 + at) for at in range(self.made)])
        return set((1 + torch.cdist(values, originals).argmin(1)).tolist())


def scene(seed, side=24):
    """Return blurred patches of colour, which differ as much as photos do."""
    patches = np.random.default_rng(seed).integers(0, 256, (5, 5, 3), np.uint8)
    return Image.fromarray(patches).resize((side, side), Image.Resampling.BICUBIC)


class Pictures(Files):
    module, NAME, COUNT = pictures_task, "photos", 80
    EDITS = (
        lambda one: one.resize((one.width + 8,) * 2),
        lambda one: ImageEnhance.Brightness(one).enhance(0.9),
        ImageOps.mirror,
        lambda one: one.crop((5, 5, one.width, one.height)).resize(one.size),
    )

    def settings(self):
        return {"size": 16, "augment": False}

    def content(self, number):
        return scene(number)

    def write(self):
        shutil.rmtree(self.path, ignore_errors=True)
        self._numbers = {}
        keywords = PngInfo()
        keywords.add_text("Keywords", f"holiday {self.form}")
        for at, (number, picture) in enumerate(self.items):
            file = self.path / label_of(number) / f"{at}.{('png', 'png', 'jpg')[self.form % 3]}"
            file.parent.mkdir(parents=True, exist_ok=True)
            picture.save(file, pnginfo=keywords)
            self._numbers[file] = number

    def numbers_in(self, cfg, examples):
        return {self._numbers[one] for one in examples._files}


class Text(Files):
    module, NAME, COUNT = text, "a.txt", 160
    EDITS = (
        str.upper,
        lambda one: one.replace(" ", ",  ", 5) + " Thanks.",
        lambda one: one.replace("e", "3").replace("E", "3"),
    )

    def settings(self):
        return {"size": "140k"}

    def content(self, number):
        rng = Random(number)
        words = ["".join(rng.choices("aeeinorstl", k=rng.randint(3, 8))) for _ in range(30)]
        return " ".join([*words[:15], f"#{number}# is {label_of(number)}", *words[15:]])

    def write(self):
        whole = "".join(one + ("\n", "\r\n", "\n\n")[self.form % 3] for _, one in self.items)
        self.path.write_bytes(whole.encode(("utf-8", "utf-16")[self.form % 2]))

    def numbers_in(self, cfg, examples):
        tokens = np.concatenate([examples._block(at) for at in range(examples._blocks)])
        return self._numbers_in(cfg, tokens)

    def _numbers_in(self, cfg, tokens):
        tokenizer = vocabulary.text_encoder(cfg).tokenizer
        return set(map(int, NUMBER.findall(tokenizer.decode(tokens.tolist(), skip_special_tokens=False))))


class Documents(Text):
    NAME = "a.jsonl"

    def record(self, content):
        return {"text": content}

    def write(self):
        records = (self.record(one) | ({"saved": self.form} if self.form else {}) for _, one in self.items)
        self.path.write_text("".join(json.dumps(one) + "\n" for one in records), "utf-8")


class Chats(Documents):
    COUNT = 100

    def settings(self):
        return {"model": save_model(self.path.with_name("model"), template=CHATML)}

    def record(self, content):
        return {"messages": talk(content[:40], content[40:])}

    def numbers_in(self, cfg, examples):
        return self._numbers_in(cfg, torch.cat([examples[at]["input_ids"] for at in range(len(examples))]))
