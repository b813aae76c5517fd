"""Data sets on the hub, against its stand-in."""

import gzip
import json
from functools import partial
from types import SimpleNamespace

import msgspec
import pyarrow
import pytest
from pyarrow import parquet

from lab.own_files import own_cache, records, write_parquet, write_pictures, write_table  # noqa: F401
from lab.stand_in_hub import etag, running_hub  # noqa: F401
from lab.tasks.language_models import CHATML, save_model, talk, talks, tokenizer, write_records
from p2ptrain.data.base_model import _snapshot
from p2ptrain.data.reader import survey
from p2ptrain.data.records.collection import Reader
from p2ptrain.data.records.hub_text import HubRecords
from p2ptrain.data.storage import supply
from p2ptrain.data.storage.hub import address_of
from p2ptrain.data.storage.index import Blob, load_index
from p2ptrain.data.tokens.corpus import END
from p2ptrain.protocol.errors import ConfigError, ManifestError
from p2ptrain.system.hub_client import explain
from p2ptrain.tasks import text
from p2ptrain.tasks.pictures import task as pictures_task
from p2ptrain.tasks.table import task as table_task
from p2ptrain.trainer import swarm_files
from tests.tasks.crawls import Language
from tests.tasks.hub_swarms import (
    found,
    small_shards,  # noqa: F401
)


@pytest.fixture
def repository(tmp_path):
    (folder := tmp_path / "repository").mkdir()
    (folder / "README.md").write_text("A data set.")
    return folder


def reader(cfg):
    source = load_index(cfg.shards).hub
    return HubRecords(source, partial(supply.read, source=source), Reader())


def documents(cfg):
    shards = range(sum(one.shards for one in load_index(cfg.shards).hub.files))
    return [one for shard in shards for one in reader(cfg).text(shard).decode().split(END) if one]


def write_lines(file, texts, end="\n", encoding="utf-8"):
    lines = (json.dumps({"id": at, "text": one}, ensure_ascii=False) + end for at, one in enumerate(texts))
    file.write_bytes("".join(lines).encode(encoding))


LAYOUTS = {
    "parquet": lambda folder, texts: write_parquet(folder / "train.parquet", texts, 20),
    "parquet of unlike row groups": lambda folder, texts: (
        write_parquet(folder / "train-0.parquet", texts[:1000], 7),
        write_parquet(folder / "train-1.parquet", texts[1000:], 400, compression="zstd"),
    ),
    "lines": lambda folder, texts: write_lines(folder / "a.jsonl", texts),
    "lines from Windows": lambda folder, texts: write_lines(
        folder / "a.JSON", texts, "\r\n\r\n", "utf-8-sig"
    ),
}


@pytest.mark.parametrize("layout", LAYOUTS)
def test_every_record_is_in_exactly_one_shard(hub, repository, layout):
    LAYOUTS[layout](repository, texts := records(2000))
    cfg = found(hub.add("us/stories", repository))
    assert documents(cfg) == texts
    assert cfg.source == f"hf://datasets/us/stories@{hub.repositories['us/stories'].commit}"
    assert (cfg.data, cfg.data_licence) == ("shared", "mit")


def test_every_line_of_a_plain_text_is_in_exactly_one_shard(hub, repository):
    (repository / "book.txt").write_text(whole := "\n".join(records(2000)), encoding="utf-8")
    assert "".join(documents(found(hub.add("us/book", repository)))) == whole


def test_a_founder_reads_as_much_of_a_large_data_set_as_of_a_small_one(hub, repository):
    hub.page_size, sent = 7, []
    write_parquet(repository / "train-0.parquet", records(1000), 50)
    for copies in (3, 30):
        for number in range(1, copies):
            if not (copy := repository / f"train-{number}.parquet").exists():
                copy.symlink_to(repository / "train-0.parquet")
        hub.sent_bytes = 0
        cfg = found(hub.add(f"us/copies-{copies}", repository))
        sent.append(hub.sent_bytes)
        assert len(load_index(cfg.shards).hub.files) == copies, "a page of the listing was missed"
    assert sent[1] < 1.2 * sent[0]
    assert any("cursor" in one for one in hub.requests)


@pytest.mark.filterwarnings("ignore")
def test_conversations_on_the_hub_are_whole_examples_and_held_out_with_their_copies(
    hub, repository, tmp_path
):
    write_records(repository / "train.jsonl", [*talks(500), {"messages": talk("q", "")}, *talks(500)])
    cfg = found(hub.add("us/talks", repository), model=save_model(tmp_path / "m", template=CHATML))
    train, validation, test = (
        {tokenizer("gpt2").decode(one["input_ids"].tolist()) for one in text.data(cfg, split)}
        for split in ("train", "validation", "test")
    )
    whole = {"".join(f"{at['role']}\n{at['content']}\n" for at in one["messages"]) for one in talks(500)}
    assert load_index(cfg.shards).hub is not None
    assert len((train | validation | test) & whole) == len(train) + len(validation) + len(test) > 480


@pytest.mark.filterwarnings("ignore")
def test_no_held_out_turn_on_the_hub_is_trained_under_another_system_prompt(hub, repository, tmp_path):
    say = Language(0)
    turns = [(say.sentence(6, 8), say.sentence(6, 8)) for _ in range(300)]
    chats = [
        {"messages": [{"role": "system", "content": system}, *talk(*one)]} for system in "ab" for one in turns
    ]
    write_records(repository / "train.jsonl", chats)
    cfg = found(hub.add("us/talks", repository), model=save_model(tmp_path / "m", template=CHATML))
    train, *held = (
        {
            tokenizer("gpt2").decode(one["input_ids"].tolist()).partition("user")[2]
            for one in text.data(cfg, split)
        }
        for split in ("train", "validation", "test")
    )
    assert load_index(cfg.shards).hub is not None
    assert not train & (held[0] | held[1])
    assert len(train) > 200


@pytest.mark.parametrize("kind", ["jsonl", "parquet"])
def test_messages_on_the_hub_are_a_chat(hub, repository, kind):
    say = Language(0)
    rows = [
        {"author": "Ana" if at % 2 else "Ben", "content": say.sentence() if at % 3 else "yes"}
        | {"embedding": [say.rng.random() for _ in range(20)]}
        for at in range(3000)
    ]
    if kind == "jsonl":
        write_records(repository / "train.jsonl", rows)
    else:
        parquet.write_table(pyarrow.Table.from_pylist(rows), repository / "train.parquet", row_group_size=100)
    cfg = found(hub.add("us/chat", repository))
    assert "\n".join(documents(cfg)).splitlines() == [f"{one['author']}: {one['content']}" for one in rows]
    assert load_index(cfg.shards).hub.columns == (("author", "content") if kind == "parquet" else ())


def test_the_plan_counts_repeated_lines_on_the_hub_once(hub, repository):
    say = Language(0)
    lines = [say.sentence() for _ in range(6000)]
    for name, count in ("repeated", 100), ("distinct", 6000):
        texts = [
            "\n".join(say.rng.sample(lines[:count], 5) if count == 100 else lines[at : at + 5])
            for at in range(0, 6000, 5)
        ]
        write_lines(repository / "a.jsonl", texts)
        surveyed = survey(found(hub.add(f"us/{name}", repository)))
        assert surveyed.hub_bytes == pytest.approx(sum(map(len, texts)), rel=0.1)
        assert surveyed.text_bytes / surveyed.hub_bytes == pytest.approx(count / 6000, abs=0.03)


@pytest.mark.parametrize(
    ("kind", "status", "hint"), [("GatedRepoError", 401, "accept its"), ("Other", 429, "later")]
)
def test_a_refused_model_has_a_fitting_hint(kind, status, hint):
    error = OSError("not in the cache")
    error.__cause__ = type(kind, (Exception,), {"response": SimpleNamespace(status_code=status)})()
    assert hint in explain(error, "us/model")[1]


def test_the_founder_waits_for_the_rate_limit(hub, repository, capsys):
    write_parquet(repository / "train.parquet", records(2000), 20)
    hub.limited = 1
    assert found(hub.add("us/stories", repository)).shards
    assert "limits requests" in capsys.readouterr().err


@pytest.mark.parametrize("states_old_hash", [False, True])
def test_a_file_that_changed_is_not_used(hub, repository, tmp_path, states_old_hash):
    write_lines(file := repository / "train.jsonl", records(2000))
    cfg = found(hub.add("us/stories", repository))
    source = load_index(cfg.shards).hub
    hub.repositories["us/stories"].stale_etags = {file.name: etag(file)} if states_old_hash else {}
    file.write_bytes(file.read_bytes().replace(b"cat", b"rat"))
    swarm_files.use(tmp_path / "another member")
    with pytest.raises(ConfigError, match="has changed on the hub"):
        supply.read(next(iter(source.pinned)), source)
    assert not list(tmp_path.glob("another member/*"))


def test_a_download_that_differs_from_its_hash_is_refused(hub, repository):
    write_table(file := repository / "customers.csv")
    address = hub.add("us/customers", repository, stale_etags={file.name: "a" * 40})
    with pytest.raises(ConfigError, match="has changed on the hub"):
        found(address, table_task, target="churned")


SMALL = {
    "few rows": lambda folder: write_parquet(folder / "train.parquet", records(200), 20),
    "one row group": lambda folder: write_parquet(folder / "train.parquet", records(2000), 2000),
    "one array": lambda folder: (folder / "a.json").write_text(json.dumps(records(2000), indent=1)),
    "gzip": lambda folder: (folder / "a.txt.gz").write_bytes(gzip.compress("\n".join(records(500)).encode())),
    "western": lambda folder: (folder / "a.txt").write_text("\n".join(records(2000)), encoding="cp1252"),
}


@pytest.mark.parametrize("layout", SMALL)
def test_a_data_set_that_cannot_be_read_in_parts_is_cut_by_the_founder(hub, repository, layout):
    SMALL[layout](repository)
    index = load_index(found(hub.add("us/stories", repository)).shards)
    whole = b"".join(supply.unpack(supply.read(one.reference)) for one in index.shards).decode()
    assert index.hub is None
    assert "café" in whole
    assert "{" not in whole


def test_tables_and_pictures_come_from_the_hub_too(hub, tmp_path):
    (tmp_path / "table").mkdir()
    write_table(tmp_path / "table" / "train.csv")
    cfg = found(hub.add("us/table", tmp_path / "table"), table_task, target="churned")
    assert sum(len(table_task.data(cfg, split)) for split in ("train", "validation", "test")) == 200
    cfg = found(
        hub.add("us/pictures", write_pictures(tmp_path / "pictures", count=5)), pictures_task, size=16
    )
    assert (cfg.names, cfg.data_licence) == (["blue", "red"], "mit")


def test_each_failure_names_its_cause(hub, repository, tmp_path):
    for variant in ("raw", "clean"):
        write_parquet(repository / variant / "train.parquet", records(200), 20)
    address = hub.add("us/stories", repository)
    (broken := tmp_path / "broken").mkdir()
    (broken / "train.parquet").write_text("a text")
    parquet.write_table(pyarrow.table({"a": [1], "b": [2]}), broken / "numbers.parquet")
    for given, cause in (
        (address, "several data sets: clean, raw"),
        (f"{address}@v2", "does not have this revision"),
        (f"{address}/nowhere", "no such file or folder"),
        (f"{address}/README.md", "no training files"),
        ("hf://datasets/us/nothing", "no public data set"),
        (hub.add("us/gated", repository, gated=True), "is gated.*\n.*--share-data"),
        (hub.add("us/broken", broken), "not a Parquet file"),
        ("hf://datasets/us/broken/numbers.parquet", "has no field `text`"),
    ):
        with pytest.raises((ConfigError, ManifestError), match=cause):
            found(given)
    assert found(f"{address}/clean").source.endswith("/clean")
    hub.is_down = True
    with pytest.raises(ConfigError, match="HTTP 503"):
        found(f"{address}/raw")


def test_addresses_are_read_as_people_paste_them(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for typed in (
        "hf://datasets/us/stories/",
        ' "HF://datasets/us/stories" ',
        "https://huggingface.co/datasets/us/stories?row=3",
        "huggingface.co/datasets/us/stories/tree/main",
        "https://huggingface.co/datasets/us/stories/viewer/default/train",
    ):
        assert address_of(typed) == "hf://datasets/us/stories"
    assert address_of("https://hf.co/datasets/us/x/blob/v1/a%20b.txt") == "hf://datasets/us/x@v1/a b.txt"
    assert address_of("TinyStories").startswith("hf://datasets/roneneldan/TinyStories")
    (tmp_path / "tinystories").mkdir()
    assert address_of("tinystories") == address_of("notes/a.txt") == ""
    for other in ("https://example.org/a.txt", "s3://bucket/a", "hf://models/us/x", "hf://datasets/../x"):
        with pytest.raises(ConfigError, match="not a data set on the Hugging Face hub"):
            address_of(other)


@pytest.mark.parametrize(
    "change",
    [
        {"repository": "http://127.0.0.1:1/x"},
        {"repository": "../api"},
        {"repository": "us/x?y=1"},
        {"revision": "main"},
        {"revision": "../" * 13 + "a"},
        *({"files": [[path, 9, "a" * 64]]} for path in ("../../x", "/x", "a//b", "a\\..\\b", "a\nb")),
        {"withheld": [7]},
    ],
)
def test_an_index_cannot_name_another_address(change):
    def load(**fields):
        source = {"repository": "us/x", "revision": "a" * 40, "files": [["a.txt", 9, "a" * 64]]} | fields
        held = Blob(bytes(32), 1)
        index = msgspec.msgpack.encode({"validation": held, "test": held, "hub": source})
        return load_index(swarm_files.current().put([index]))

    assert load().hub.range_of("hub:0:2:9") == (0, 2, 9)
    with pytest.raises(ManifestError, match="invalid"):
        load(**change)
    for reference in ("hub:1:0:1", "hub:0:0:10", "hub:0:3:3", "hub:00:0:1", "../x"):
        with pytest.raises(ManifestError):
            load().hub.range_of(reference)


def test_a_cached_model_without_its_card_is_used_offline(monkeypatch, tmp_path):
    import huggingface_hub

    def download(*_, allow_patterns, **__):
        if set(allow_patterns) - {"config.json"}:
            raise huggingface_hub.errors.IncompleteSnapshotError("files are missing", str(tmp_path))
        return str(tmp_path)

    monkeypatch.setattr(huggingface_hub.HfApi, "snapshot_download", download)
    assert _snapshot(text.Config(model="us/model"), ["config.json", "README.md"]) == tmp_path
    with pytest.raises(ConfigError, match="cannot be reached"):
        _snapshot(text.Config(model="us/model"), ["model.safetensors", "README.md"])
