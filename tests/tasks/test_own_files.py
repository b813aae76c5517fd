"""The tasks `text`, `pictures` and `table` on the kinds of files that users have."""

import gzip
import json
import tracemalloc
from math import isnan

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as some

from lab.daemon.helpers import p2ptrain
from lab.own_files import customers, own_cache, story, write_pictures, write_story, write_table  # noqa: F401
from p2ptrain.data import base_model
from p2ptrain.data.base_config import config_of
from p2ptrain.data.records.collection import Reader, collect
from p2ptrain.data.records.plain import END_TOKEN
from p2ptrain.data.sources import cells
from p2ptrain.data.tokens import documents, new_tokenizer
from p2ptrain.data.tokens.encoder import TextEncoder
from p2ptrain.models.gpt import SIZES, Llama
from p2ptrain.protocol.errors import ConfigError, ManifestError
from p2ptrain.protocol.types import hash_blob
from p2ptrain.tasks import text
from p2ptrain.tasks.pictures import task as pictures_task
from p2ptrain.tasks.table import task as table_task
from p2ptrain.trainer import swarm_files
from p2ptrain.trainer.data import folders
from tests.tasks.spellings import american, german


def configured(module, path, **given):
    folders.set_user_data(str(path))
    return module.task.configure(given)


def test_a_reference_is_the_id_of_the_joined_pieces():
    pieces = [b"a" * 700_000, b"", b"b" * 2_500_000]
    assert swarm_files.parse(swarm_files.reference_of(pieces)) == (hash_blob(b"".join(pieces)), 3_200_000)


# -- text ------------------------------------------------------------------------------------------


def read_corpus(path):
    return collect(path, Reader())


def tokens_of(texts, size):
    tokenizer = new_tokenizer.train(texts[0], size)
    encoder = TextEncoder(tokenizer, END_TOKEN)
    return tokenizer, [documents.TextTokens(one, encoder, "t") for one in texts]


SAVED = {
    "bom.txt": lambda words: words.encode("utf-8-sig"),
    "notepad.TXT": lambda words: (words + "\n").replace("\n", "\r\n").encode("utf-16"),
    "western.md": lambda words: words.encode("cp1252"),
    "packed.txt.gz": lambda words: gzip.compress(words.encode()),
    "lines.jsonl": lambda words: b"\n" + json.dumps({"id": 1, "Text": words}).encode(),
    "array.json": lambda words: json.dumps([{"text": words}], indent=1).encode(),
}


@pytest.mark.parametrize("name", SAVED)
def test_a_text_is_the_same_however_it_was_saved(tmp_path, name):
    (tmp_path / name).write_bytes(SAVED[name](story()))
    clean = read_corpus(write_story(tmp_path / "clean.txt"))
    assert read_corpus(tmp_path / name).contents.digest == clean.contents.digest


def test_a_folder_gives_its_texts_in_order_and_is_read_again_when_it_changes(tmp_path):
    pyarrow, parquet = pytest.importorskip("pyarrow"), pytest.importorskip("pyarrow.parquet")
    notes = tmp_path / "notes"
    (notes / ".git").mkdir(parents=True)
    for name in ("a.md", ".git/secret.txt"):
        write_story(notes / name)
    (notes / "scan.pdf").write_bytes(b"%PDF-1.7\n" + bytes(range(256)))
    assert read_corpus(notes).file.read_bytes().decode() == story() + "\0"
    assert "scan.pdf" in "".join(read_corpus(notes).contents.account.lines())
    parquet.write_table(pyarrow.table({"text": ["one", None, "two"], "id": [1, 2, 3]}), notes / "b.parquet")
    (notes / "c.jsonl").write_text('{"question": "hi", "answer": "ho"}')
    assert read_corpus(notes).file.read_bytes().decode() == story() + "\0one\0two\0user: hi\nassistant: ho\0"


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("a.txt", b"too short", "needs at least"),
        ("a.docx", b"PK\3\4" * 999, "not plain text"),
        ("a.txt", bytes(range(256)) * 20, "not plain text"),
        ("a.jsonl", b'{"text": "a"}\n{"text": ', "line 2 is not JSON"),
        ("a.jsonl", b'{"poem": "a", "year": 1}', r"poem, year\n.*field=NAME"),
        ("a.parquet", b"nonsense", "a.parquet cannot be read"),
    ],
    ids=range(6),
)
def test_an_unusable_text_is_reported(tmp_path, name, content, message):
    (tmp_path / name).write_bytes(content)
    with pytest.raises(ConfigError, match=message):
        read_corpus(tmp_path / name)


def test_tokens_are_unchanged_by_caching_and_by_a_kill(tmp_path, monkeypatch):
    monkeypatch.setattr("p2ptrain.data.tokens.corpus.TokenCache.fill_in_background", lambda _: None)
    words = story() * 40 + "日本語の文章" * 200
    (tmp_path / "a.txt").write_text(words, encoding="utf-8")
    file = read_corpus(tmp_path / "a.txt").file
    corpus = documents.Text(file, file.stat().st_size, "")
    tokenizer, (tokens,) = tokens_of([corpus], 300)

    def read():
        return [one for at in range(len(corpus)) for one in tokens.block(at).tolist()]

    before = read()
    assert tokenizer.decode(before) == words
    tokens.fill()
    ends = corpus.file.with_name("records-t.ends")
    ends.write_bytes(ends.read_bytes()[:83])
    assert (tokens.done, read()) == (10, before)
    tokens.fill()
    assert (tokens.done, read()) == (len(corpus), before)


def test_no_held_out_word_is_trained_on(tmp_path):
    (tmp_path / "a.txt").write_text(" ".join(map(str, range(10_000, 13_000))))
    texts, seen = documents.divide(read_corpus(tmp_path / "a.txt")).texts, []
    tokenizer, tokenised = tokens_of(list(texts.values()), 257)
    for split, tokens in zip(texts, tokenised, strict=True):
        windows = documents.TextWindows(tokens, split, 32, 10_000)
        words = " ".join(tokenizer.decode(one.tolist()) for one in windows).split()
        seen.append({word for word in words if len(word) == 5})
    assert min(map(len, seen)) > 20
    assert len(set.union(*seen)) == sum(map(len, seen))


def test_memory_does_not_grow_with_the_text(tmp_path):
    (tmp_path / "a.txt").write_bytes(story().encode() * 2500)
    tracemalloc.start()
    corpus = read_corpus(tmp_path / "a.txt")
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < 12e6 < corpus.file.stat().st_size / 3


@pytest.mark.parametrize("name", SIZES)
def test_size_names_match_the_parameter_counts(name):
    assert SIZES[name].parameters == pytest.approx(float(name[:-1]) * 1e6, rel=0.05)


def test_the_parameter_count_is_exact():
    assert sum(one.numel() for one in Llama(SIZES["1m"]).parameters()) == SIZES["1m"].parameters


def test_advise_reports_the_gpu_memory_needed():
    sizes = p2ptrain("advise", "text", "--up", "8Mbit", "--json", "-").json["sizes"]
    assert [one["card_gb"] for one in sizes] == [4, 4, 4, 4, 4, 8]
    assert sizes[0]["send_s"] == pytest.approx(1.0, rel=0.05)


def test_an_unavailable_model_is_reported_with_a_hint(tmp_path):
    with pytest.raises(ConfigError, match=r"cannot be fetched.*\n.*config.json.*model=FOLDER"):
        base_model.pin(text.Config(model="nobody/nothing"))
    for name in ("config.json", "pytorch_model.bin"):
        (tmp_path / name).write_text("{}")
    with pytest.raises(ConfigError, match="only safetensors"):
        base_model.pin(text.Config(model=str(tmp_path)))


def test_a_manifest_cannot_load_code_or_other_files(tmp_path):
    store = swarm_files.current()
    for name, size in (("../config.json", 2), ("modeling.py", 2), ("config.json", 1)):
        with pytest.raises(ManifestError, match="do not match"):
            base_model.folder_of(
                text.Config(base=store.put_json({name: store.put([b"{}"])}), base_bytes=size)
            )
    asks = {"auto_map": {}, "_attn_implementation_internal": "a/b", "inner": {"attn_implementation": "a/b"}}
    (tmp_path / "config.json").write_text(json.dumps({"model_type": "gpt2", **asks}))
    (tmp_path / "tokenizer.json").touch()
    assert config_of(tmp_path) == {"model_type": "gpt2", "inner": {}}


def test_texts_that_must_be_equal_are_compared(tmp_path):
    cfg = configured(text, write_story(tmp_path / "a.txt"), data="same")
    folders.set_user_data(str(write_story(tmp_path / "b.txt", seed=1)))
    with pytest.raises(ConfigError, match="differs from the founder's"):
        text.data(cfg, "train")


# -- pictures --------------------------------------------------------------------------------------


def test_images_are_learnt_and_classified(tmp_path):
    photos, weights = write_pictures(tmp_path / "photos"), tmp_path / "w.safetensors"
    (photos / "red" / "broken.jpg").write_bytes(b"no picture")
    given = "--data", photos, "--set", "size=16"
    ran = p2ptrain("task", "run", "pictures", *given, "--steps", 30, "--save", weights, "--json", "-")
    assert (ran.json["test"]["accuracy"], "broken.jpg" in ran.err) == (1.0, True)
    tried = p2ptrain("try", "--task", "pictures", *given, "--weights", weights, photos / "red" / "2.png")
    assert tried.out.startswith("red: ")


def test_a_member_is_told_which_classes_differ(tmp_path, capsys):
    cfg = configured(pictures_task, write_pictures(tmp_path / "a"))
    folders.set_user_data(str(write_pictures(tmp_path / "b", ("Red", "green"))))
    with pytest.raises(ConfigError, match="only here: green; only in the swarm: blue"):
        pictures_task.compare(cfg)
    folders.set_user_data(str(write_pictures(tmp_path / "c", ("RED",))))
    assert set(pictures_task.data(cfg, "train").labels.tolist()) == {1}
    assert "no images of blue" in capsys.readouterr().err


def test_split_folders_are_not_classes(tmp_path):
    write_pictures(tmp_path / "set" / "unpacked" / "train")
    write_pictures(tmp_path / "set" / "unpacked" / "test", count=5)
    cfg = configured(pictures_task, tmp_path / "set")
    assert (cfg.names, len(pictures_task.data(cfg, "test"))) == (["blue", "red"], 10)


# -- tables ----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("change", "separator", "encoding"),
    [(german, ";", "cp1252"), (american, ",", "utf-8-sig"), (list, "\t", "utf-16")],
)
def test_a_table_is_the_same_however_it_was_saved(tmp_path, capsys, change, separator, encoding):
    cfg = configured(table_task, write_table(tmp_path / "a.csv"), target="Churned", data="same")
    message, clean = " ".join(capsys.readouterr().err.split()), table_task.data(cfg, "train").tensors
    assert "numbers: fee dates: since categories: Plan left out: customer id (an identifier)" in message
    folders.set_user_data(str(write_table(tmp_path / "b.csv", change(customers()), separator, encoding)))
    assert all(map(torch.equal, table_task.data(cfg, "train").tensors, clean, strict=True))


@pytest.mark.parametrize(
    ("column", "cell", "message"),
    [
        (2, "1.23{}", "decimals or thousands"),
        (3, "0{}/02/2024", "day or its month first"),
        (4, "no", "only one value"),
        (1, "a;b{}", "line 2: it has 6 cells"),
    ],
)
def test_an_ambiguous_table_is_reported(tmp_path, column, cell, message):
    rows = customers()
    for at, row in enumerate(rows[1:]):
        row[column] = cell.format(1 + at % 9)
    with pytest.raises(ConfigError, match=message):
        configured(table_task, write_table(tmp_path / "a.csv", rows, ";"), target="churned")


def test_a_number_is_predicted_and_a_wrong_target_lists_the_columns(tmp_path):
    rows = [["area", "price"], *([str(at * 37 % 101), str(at * 37 % 101 * 1000)] for at in range(300))]
    given = "task", "run", "table", "--data", write_table(tmp_path / "a.csv", rows), "--steps", 300
    assert p2ptrain(*given, "--set", "target=price", "--json", "-").json["test"]["loss"] < 0.05
    assert "the columns are: area, price" in p2ptrain(*given, "--set", "target=prize").err


@settings(derandomize=True)
@given(some.integers(-(10**12), 10**12), some.text("0123456789.,-/e%() $٣²", max_size=12))
def test_cells_parse_to_a_number_or_nan(cents, noise):
    written = f"{cents / 100:,.2f}"
    assert cells.parse_number(written, ".") == cents / 100
    assert cells.parse_number(written.translate(str.maketrans(",.", ".,")), ",") == cents / 100
    for value in (
        cells.parse_number(noise, "."),
        cells.parse_number(noise, ","),
        cells.parse_date(noise, day_first=True),
    ):
        assert isnan(value) or abs(value) < 1e100


def test_a_table_smooths_labels_in_training_only(tmp_path):
    cfg = configured(table_task, write_table(tmp_path / "a.csv"), target="churned", label_smoothing=0.2)
    batch = table_task.data(cfg, "train").tensors
    assert sorted(table_task.task.prepared(cfg, batch, True)[1][0].tolist()) == pytest.approx([0.1, 0.9])
    assert torch.equal(table_task.task.prepared(cfg, batch, False)[1], batch[1])
