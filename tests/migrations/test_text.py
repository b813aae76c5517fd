"""An older swarm's text keeps its held-out parts, and no other files of its folder are read."""

import json
import re
from random import Random

import pytest

from lab.own_files import own_cache, story, write_story  # noqa: F401
from lab.tasks.language_models import talk, write_records
from p2ptrain.data import kept, reader
from p2ptrain.data.personal import rules
from p2ptrain.data.records.collection import Reader, collect
from p2ptrain.data.sources.splits import SPLITS
from p2ptrain.migrations import data, first_corpus, text
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.tasks import text as task
from tests.migrations.older_runs import older_run
from tests.power_cuts import Disk, restore

MARK = re.compile(r"<(\d+)>")


def sentences(seed, count):
    """Return documents of many lengths, with a mark in each sentence."""
    rng = Random(seed)
    marks = iter(range(10**6))
    words = story().split()
    lengths = rng.choices([1, 1, 2, 5, 30], k=count)
    return [" ".join(f"<{next(marks)}> {' '.join(rng.sample(words, 3))}" for _ in range(n)) for n in lengths]


def written(tmp_path, form, texts):
    if form == "text":
        (tmp_path / "a.txt").write_text("\n".join(texts), encoding="utf-8")
        return tmp_path / "a.txt"
    records = [
        {"text": one} if form == "records" else {"messages": talk("Who?", one, "And?", "No.")}
        for one in texts
    ]
    return write_records(tmp_path / "a.jsonl", records)


def configured(run):
    return task.task.configure(run.settings)


def marks_in(texts):
    return {split: set(MARK.findall(one)) for split, one in zip(SPLITS, texts, strict=True)}


def texts_now(cfg):
    return [one.file.read_text("utf-8") for one in reader._texts(reader._own(cfg)).values()]


def marks_now(run):
    return marks_in(texts_now(configured(run)))


def first_run(tmp_path, source, kind="own"):
    """Return a run of the first reader, and the marks in each of its splits."""
    run = older_run(tmp_path, task, source, size="140k", data=kind)
    corpus = first_corpus.write(tmp_path / "corpus", source, "", lambda _: None)
    if kind == "same":
        run.settings["digest"] = corpus.digest
    trained = corpus.file.read_text("utf-8")
    held = ["", ""]
    for block in first_corpus.held_out(corpus):
        trained = trained.replace(block.text.decode(), "\0", 1)
        held[block.split - 1] += block.text.decode() + "\0"
    return run, marks_in([trained, *held])


@pytest.mark.parametrize("kind", ["own", "same"])
@pytest.mark.parametrize("form", ["text", "records", "chats"])
@pytest.mark.parametrize(("seed", "count"), [(0, 60), (1, 400), (2, 3000)])
def test_the_first_readers_blocks_stay_held_out(tmp_path, seed, count, form, kind):
    run, before = first_run(tmp_path, written(tmp_path, form, sentences(seed, count)), kind)
    assert len(marks_now(run)["train"] & before["test"]) > len(before["test"]) / 2, "it needs no migration"
    for ledger in run.files.parent.glob("*/*-text"):
        ledger.unlink()
    assert data.migrate(run)
    task.compare(configured(run))
    now = marks_now(run)
    for split in SPLITS[1:]:
        assert not now[split] & before["train"]
        assert len(now[split] & before[split]) >= 0.9 * len(before[split])
    assert not task.data(configured(run), "test").caveats


@pytest.mark.parametrize("kind", ["own", "same"])
def test_it_ends_the_same_after_a_power_cut_at_any_write(tmp_path, kind):
    run, _ = first_run(tmp_path, written(tmp_path, "records", sentences(0, 300)), kind)
    with (disk := Disk(run.files.parent)).recording():
        data.migrate(run)
    wanted = marks_now(run)
    assert len(disk.cuts) > 3
    for cut in disk.cuts:
        restore(run.files.parent, cut.tree)
        if run.is_due:
            data.migrate(run)
        assert marks_now(run) == wanted, cut.moment
        assert not task.data(configured(run), "test").caveats, cut.moment


def test_other_files_than_the_founders_stay_refused(tmp_path):
    run, _ = first_run(tmp_path, write_story(tmp_path / "a.txt"), "same")
    write_story(tmp_path / "a.txt", seed=1)
    data.migrate(run)
    with pytest.raises(ConfigError, match="differs from the founder's"):
        task.compare(configured(run))


@pytest.mark.parametrize(("number", "read"), [(1, {"0"}), (2, {"0", "1"}), (3, {"0", "1", "2"})])
def test_files_that_were_skipped_stay_unread(tmp_path, number, read):
    (folder := tmp_path / "notes").mkdir()
    (folder / "test.txt").write_text("<0> " + story(), encoding="utf-8")
    write_story(folder / "b.txt", seed=1)
    (folder / "accounts.csv").write_text("text\n<1> a secret\n")
    (folder / "diary").write_text("<2> another secret")
    data.migrate(run := older_run(tmp_path, task, folder, size="140k", reader=number))
    marks = marks_now(run)
    assert set.union(*marks.values()) == read
    assert ("0" in marks["test"]) == (number > 1)


def test_a_messengers_export_that_was_left_out_stays_unread(tmp_path):
    (folder := tmp_path / "notes").mkdir()
    (folder / "a.txt").write_text("<0> " + story(), encoding="utf-8")
    chat = {"messages": [{"from": "Ann", "text": "<1> a secret"}] * 1500}
    (folder / "result.json").write_text(json.dumps(chat), encoding="utf-8")
    data.migrate(run := older_run(tmp_path, task, folder, size="140k", reader=4))
    assert set.union(*marks_now(run).values()) == {"0"}
    (run.files / kept.FILE).unlink()
    assert b"<1>" in collect(folder, Reader()).file.read_bytes()


def test_a_table_that_was_read_as_text_stays_text(tmp_path):
    (file := tmp_path / "a.csv").write_text("text,mark\n" + "".join(f"row {n},<{n}>\n" for n in range(900)))
    run, before = first_run(tmp_path, file)
    data.migrate(run)
    assert marks_now(run)["train"] >= before["train"]


@pytest.mark.parametrize("kind", ["own", "same"])
@pytest.mark.parametrize("number", [2, 3])
def test_documents_keep_their_split_when_copies_go_and_details_are_replaced(tmp_path, number, kind):
    texts = [
        f"{one}, so please write soon to jo{at}@example.org" for at, one in enumerate(sentences(number, 500))
    ]
    source = written(tmp_path, "records", [*Random(0).choices(texts, k=300), *texts])
    run = older_run(tmp_path, task, source, size="140k", data=kind, reader=number)
    cfg = configured(run)
    before = marks_in(
        texts_now(text._AsBefore(**{name: getattr(cfg, name) for name in cfg.__dataclass_fields__}))
    )
    for ledger in run.files.parent.glob("*/*-text"):
        ledger.unlink()
    (run.files / rules.FILE).write_text(json.dumps({"details": True, "words": []}))
    data.migrate(run)
    assert marks_now(run) == before
    assert ("@example.org" in "".join(texts_now(cfg))) == (kind == "same")
