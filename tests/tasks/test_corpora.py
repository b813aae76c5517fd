"""Corpora as they are published: compressed, in archives, without suffixes, and as hub repositories."""

import bz2
import gzip
import io
import json
import lzma
import tarfile
import zipfile
from array import array
from compression import zstd
from itertools import chain
from pathlib import Path
from random import Random

import pytest
import yaml

from lab.own_files import own_cache, records, story, write_parquet  # noqa: F401
from lab.stand_in_hub import running_hub  # noqa: F401
from p2ptrain.data import reader
from p2ptrain.data.records.collection import Reader, collect
from p2ptrain.data.sources import hub_files, layout, limits
from p2ptrain.data.storage.index import load_index
from p2ptrain.protocol.errors import ConfigError, ManifestError
from p2ptrain.tasks import text
from p2ptrain.trainer.libraries import require
from tests.tasks.crawls import Language
from tests.tasks.hub_swarms import (
    found,
    small_shards,  # noqa: F401
)


def lines(texts, field="text"):
    return "".join(json.dumps({field: one}) + "\n" for one in texts).encode()


def zipped(content, name="in/a.jsonl", **more):
    with zipfile.ZipFile(buffer := io.BytesIO(), "w", zipfile.ZIP_DEFLATED) as archive:
        for path, one in {name: content, "__MACOSX/._a": b"\0\5", **more}.items():
            archive.writestr(path, one)
    return buffer.getvalue()


def written(file, content):
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_bytes(content)
    return file


def documents(source, **how):
    return collect(source, Reader(**how)).file.read_text("utf-8").split("\0")[:-1]


PACKERS = {
    "gz": gzip.compress,
    "bz2": bz2.compress,
    "xz": lzma.compress,
    "zst": zstd.compress,
    "zip": zipped,
}
TEXTS = records(100)


@pytest.mark.parametrize("suffix", PACKERS)
def test_a_compressed_file_is_read_whatever_its_name(tmp_path, suffix):
    pack = PACKERS[suffix]
    content = pack(lines(TEXTS)) if suffix == "zip" else pack(lines(TEXTS[:50])) + pack(lines(TEXTS[50:]))
    for name in (f"a/x.jsonl.{suffix}", f"b/X.{suffix.upper()}", "c/x"):
        file = written(tmp_path / name, content)
        assert documents(file) == documents(file.parent) == TEXTS


@pytest.mark.parametrize("suffix", PACKERS)
def test_damage_and_too_much_are_named(tmp_path, suffix, monkeypatch):
    content = PACKERS[suffix](lines(TEXTS))
    with pytest.raises(ConfigError, match="damaged or truncated"):
        documents(written(tmp_path / f"cut.{suffix}", content[:-30]))
    monkeypatch.setattr(limits, "UNPACKED_BYTES", 10**5)
    with pytest.raises(ConfigError, match="over 100 times its size"):
        documents(written(tmp_path / f"large.{suffix}", PACKERS[suffix](b"a" * 10**6)))


def test_an_archive_is_read_like_a_folder(tmp_path):
    table = write_parquet(tmp_path / "t.parquet", TEXTS[:90], 10).read_bytes()
    others = {"test.jsonl.gz": gzip.compress(lines(TEXTS[90:])), "a.png": bytes(99), "README": b"About"}
    archive = written(tmp_path / "all.zip", zipped(table, "train.parquet", **others))
    assert documents(archive) == TEXTS[90:] + TEXTS[:90]
    assert collect(archive, Reader()).index()[:, 2].tolist() == [2] * 10 + [0] * 90


def test_files_without_a_known_suffix_are_read_but_not_in_an_older_swarm(tmp_path):
    folder = tmp_path / "wiki"
    written(folder / "AA/wiki_00", lines(TEXTS[:50]))
    written(folder / "AA/wiki_01", "".join(f'<doc id="1">\n{one}\n</doc>\n' for one in TEXTS[50:]).encode())
    for name, content in {"b.txt": story(), "news.de": "Guten Tag", "get.py": "import os"}.items():
        written(folder / name, content.encode())
    assert documents(folder) == [*TEXTS, story(), "Guten Tag"]
    assert documents(folder, suffixes=(".txt",)) == [story()]


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        (array("H", [Random(at).randrange(65) for at in range(5000)]).tobytes(), "not plain text"),
        (array("H", [int(50257 ** Random(at).random()) for at in range(5000)]).tobytes(), "not plain text"),
        (array("I", range(5000)).tobytes(), "not plain text"),
        (Random(0).randbytes(9000), "not plain text"),
        (story(3000).encode() + Random(0).randbytes(90_000), "not plain text throughout"),
        (gzip.compress(tarfile.TarInfo("a.txt").tobuf() + story(3000).encode()), "tar archive"),
        (b"version https://git-lfs.github.com/spec/v1\n", "git lfs pull"),
        (bz2.compress(b'<mediawiki xmlns="">' + story().encode()), "WikiExtractor"),
    ],
    ids=range(8),
)
def test_what_is_not_text_is_refused(tmp_path, content, cause):
    with pytest.raises(ConfigError, match=cause):
        documents(written(tmp_path / "train.bin", content))


def subset(name, files=None, **more):
    listed = [{"split": at, "path": one} for at, one in files.items()] if isinstance(files, dict) else files
    return {"config_name": name, **({"data_files": listed} if files else {}), **more}


LAYOUTS = {
    "flat": ("a.jsonl b.jsonl .hidden.jsonl dataset_infos.json", ()),
    "names": ("my_train.jsonl train2.jsonl dev.jsonl test-1.jsonl contest.jsonl", ()),
    "folders": ("train/a.jsonl train/test.jsonl x/validation/b.jsonl test.jsonl", ()),
    "shards": ("data/train-00000-of-00001.jsonl data/test-00000-of-00001.jsonl raw/train.jsonl", ()),
    "kinds": ("a.txt b.txt c.jsonl", ()),
    "compressed": ("train.jsonl.gz valid.jsonl.gz", ()),
    "pattern": ("a.txt the-night-train.txt old/b.txt", [subset("default", "*.txt")]),
    "marked default": ("a/x.jsonl b/x.jsonl", [subset("a", "a/*"), subset("b", "b/*", default=True)]),
    "named default": (
        "a/x.jsonl b/c/x.jsonl d.jsonl",
        [subset("a", "a/*"), subset("default", ["b/**", "a/*"])],
    ),
    "card's splits": (
        "test.jsonl b1.jsonl b2.jsonl",
        [subset("x", {"train": ["test.*", "b[1].*"], "test": "b2.jsonl"})],
    ),
    "data_dir": ("de/train.jsonl de/test.jsonl fr/train.jsonl", [subset("de", data_dir="de")]),
}


def repository(folder, names, subsets):
    for name in names.split():
        content = b"{}" if name.endswith(".json") else f"{name} {story(99)}".encode()
        content = lines([content.decode()]) if ".jsonl" in name else content
        written(folder / name, gzip.compress(content) if name.endswith(".gz") else content)
    card = {"license": "mit"} | ({"configs": subsets} if subsets else {})
    return written(folder / "README.md", f"---\n{yaml.safe_dump(card)}---\n".encode()).parent


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("name", LAYOUTS)
def test_the_files_are_those_that_datasets_chooses(hub, tmp_path, name):
    folder = repository(tmp_path / "set", *LAYOUTS[name])
    builder = require("datasets").load_dataset_builder(str(folder), cache_dir=str(tmp_path / "datasets"))
    chosen = builder.config.data_files.items()
    theirs = {Path(one).relative_to(folder).as_posix(): str(split) for split, some in chosen for one in some}
    address = hub.add("us/set", folder)
    on_hub = hub_files.data_files(address, layout.TEXT_KINDS)
    assert {one.path: split for split, some in on_hub.items() for one in some} == theirs
    for local in (folder, hub_files.download_splits(address, on_hub)):
        read = zip(documents(local), collect(local, Reader()).index()[:, 2], strict=True)
        assert {one.split()[0]: layout.SPLITS[split] for one, split in read} == theirs


@pytest.mark.parametrize(
    ("names", "subsets", "answer", "count"),
    [
        ("de/a.txt fr/a.txt", [subset("de", "de/*"), subset("fr", "fr/*")], "de", 1),
        ("a.txt b.txt the-night-train.txt", (), ":all", 3),
        ("data/de-00000-of-00001.txt data/fr-00000-of-00001.txt", (), ":de", 1),
    ],
)
def test_an_unclear_choice_is_left_to_the_user(tmp_path, names, subsets, answer, count):
    folder = repository(tmp_path / "set", names, subsets)
    with pytest.raises(ConfigError, match=f"--set subset={answer}"):
        documents(folder)
    assert [one.split()[0] for one in documents(folder, subset=answer)] == names.split()[:count]


@pytest.mark.parametrize("suffix", ["jsonl", "txt"])
def test_held_out_text_comes_from_all_sources_and_is_never_trained_on(hub, tmp_path, monkeypatch, suffix):
    monkeypatch.setattr("p2ptrain.data.shards.hub_survey.HUB_SHARD_BYTES", 30_000)
    monkeypatch.setattr("p2ptrain.data.shards.hub_survey.OPENING_BYTES", 10**6)
    say = Language(0)
    sources = {name: [f"{name}{at} {say.sentence(5, 6)}" for at in range(5000)] for name in "WXYZ"}
    for name, some in sources.items():
        written(
            tmp_path / f"set/{name}.{suffix}", lines(some) if suffix == "jsonl" else "\n".join(some).encode()
        )
    cfg = found(hub.add("us/set", tmp_path / "set"))
    held = [set(one.decode().replace("\0", "\n").splitlines()) - {""} for one in reader.held_out(cfg)]
    assert all({line[0] for line in one} == set(sources) for one in held)
    shards = map(text.data(cfg, "train").read, range(len(load_index(cfg.shards).counts())))
    trained = b"".join(shards).decode().replace("\0", "\n").splitlines()
    assert sorted([*filter(None, trained), *held[0], *held[1]]) == sorted(chain(*sources.values()))


def test_a_large_file_with_an_unknown_field_is_refused_for_that(hub, tmp_path, monkeypatch):
    monkeypatch.setattr(hub_files, "DOWNLOAD_BYTES_MAX", 1000)
    content = lines(records(3000), "raw_content").replace(b"{", b'{"source": "a", ')
    with pytest.raises(ManifestError, match="raw_content"):
        found(hub.add("us/set", written(tmp_path / "set/train.jsonl", content).parent))


def test_a_card_cannot_run_code(tmp_path):
    card = f"---\nconfigs: !!python/object/apply:os.mkdir ['{tmp_path / 'made'}']\n---\n"
    with pytest.raises(ConfigError, match="invalid"):
        layout.read_card(card.encode())
    assert not (tmp_path / "made").exists()
