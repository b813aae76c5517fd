"""A founder's files as shards: cutting them, each member's order, the cache, and training on them."""

import os
import zlib
from collections import Counter

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as some
from PIL import Image

from lab.own_files import customers, own_cache, records, write_parquet, write_pictures, write_table  # noqa: F401
from p2ptrain.data.batches.order import ShardOrder
from p2ptrain.data.batches.stream import AHEAD, ShardStream
from p2ptrain.data.shards import dealing as shared_data
from p2ptrain.data.storage import supply
from p2ptrain.data.storage.cache import KEPT_MIN, ShardCache
from p2ptrain.data.storage.index import load_index
from p2ptrain.data.tokens.corpus import END, read_tokenizer
from p2ptrain.protocol.effects import Checkpoint, Evaluate, Split, Train
from p2ptrain.protocol.errors import ConfigError, ManifestError
from p2ptrain.protocol.types import OWN
from p2ptrain.tasks import text
from p2ptrain.tasks.pictures import task as pictures_task
from p2ptrain.tasks.table import task as table_task
from p2ptrain.trainer import swarm_files
from p2ptrain.trainer.data import folders
from p2ptrain.trainer.engine import Engine
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.task import settings_of
from p2ptrain.trainer.weights.blobs import MemoryBlobs
from p2ptrain.trainer.weights.checkpoint import MemoryCheckpoints
from tests.tasks.sharing import (
    share,
    small_shards,  # noqa: F401
)


def contents(blobs):
    return [supply.unpack(supply.read(one.reference)) for one in blobs]


@pytest.fixture
def stories(tmp_path):
    return share(text, write_parquet(tmp_path / "a.parquet", records(3000), 500), context=16, batch_size=4)


def test_every_document_is_whole_in_one_shard_or_held_out(stories):
    index = load_index(stories["shards"])
    shards = contents([*index.shards, index.validation, index.test])
    assert sorted(one for shard in shards for one in shard.decode().split(END) if one) == sorted(
        records(3000)
    )
    assert len(index.shards) == shared_data.SHARDS
    assert max(map(len, shards[:-2])) < 3 * min(map(len, shards[:-2]))


@pytest.mark.parametrize("words", ["naïve ", "雪", "line\n"])
def test_a_text_without_documents_is_cut_between_characters(tmp_path, words):
    (tmp_path / "a.txt").write_text(whole := words * 1001 + ".", encoding="utf-8")
    index = load_index(share(text, tmp_path / "a.txt", context=8)["shards"])
    cut = "".join(one.decode() for one in contents([*index.shards, index.validation, index.test]))
    assert Counter(cut.replace(END, "")) == Counter(whole)


def test_each_shard_holds_text_from_all_over_the_corpus(stories):
    for shard in contents(load_index(stories["shards"]).shards):
        tenths = {int(word[1:]) // 300 for word in shard.decode().replace(END, " ").split() if word[0] == "#"}
        assert len(tenths) >= 6


def test_an_epoch_covers_the_text_about_once_with_its_own_tokens(stories):
    cfg = text.task.configure(stories)
    data, tokenizer = text.data(cfg, "train"), read_tokenizer(swarm_files.current().path(cfg.schema))
    shard = contents(load_index(cfg.shards).shards[:1])[0].decode().replace(END, "<|endoftext|>")
    rows, tokens = data.open(0), tokenizer.encode(shard).ids
    assert data.counts[0] * cfg.context == pytest.approx(len(tokens), rel=0.1)
    for row in range(data.counts[0] - 2):
        assert rows(row, 0).shape == (17,)
        assert str(rows(row, 0).tolist()[1:])[1:-1] in str(tokens)
    assert not torch.equal(rows(3, 0), rows(3, 1))


@given(
    some.lists(some.integers(0, 9), min_size=1, max_size=12).filter(any),
    some.integers(0, 99),
    some.integers(1, 4),
)
def test_an_epoch_holds_every_example_once(counts, seed, mix):
    order = ShardOrder(counts, seed, 0, mix)
    every = sorted((shard, row) for shard, count in enumerate(counts) for row in range(count))
    for epoch in range(2):
        places = [order.place(epoch * order.total + at) for at in range(order.total)]
        assert sorted(one[:2] for one in places) == every
        assert {one.epoch for one in places} == {epoch}
    span = range(seed, seed + 11)
    used, loaded = (
        list(dict.fromkeys(order.place(at).shard for at in span)),
        order.shards(span[0], span[-1], 0),
    )
    assert used == loaded if mix == 1 else set(used) <= set(loaded)


def test_a_batch_mixes_the_shards_of_a_group():
    order = ShardOrder([100] * 32, 1, 0, mix=4)
    assert sorted({order.place(at).shard for at in range(64)}) == sorted(order.shards(0, 63, 0))
    assert (len(order.shards(0, 63, 0)), len(order.shards(0, 63, 1))) == (4, 8)


def test_members_share_no_example_and_anyone_can_recompute_them():
    counts = [50, 30, 0, 70] * 8

    def examples(seed, slot):
        order = ShardOrder(counts, seed, slot)
        return [order.place(position) for position in range(order.total // 8)]

    assert len({one[:2] for slot in range(8) for one in examples(1, slot)}) == sum(counts)
    assert examples(1, 5) == examples(1, 5) != examples(2, 5)
    assert examples(1, 5)[:2] == [(25, 18, 20), (25, 0, 20)], "members of different versions would disagree"


@pytest.mark.parametrize("members", [2, 8])
def test_each_pass_of_a_swarm_covers_all_the_data_in_new_windows(members):
    orders, share = [ShardOrder([5] * 16, 1, slot) for slot in range(members)], 80 // members
    passes = [[one.place(turn * share + at) for one in orders for at in range(share)] for turn in range(4)]
    assert [len({one[:2] for one in places}) for places in passes] == [80] * 4
    assert len({one for places in passes for one in places}) == 4 * 80


def test_a_member_reads_only_the_shards_that_it_needs_next(stories, monkeypatch):
    read, asked = supply.read, []
    monkeypatch.setattr(supply, "read", lambda reference: asked.append(reference) or read(reference))
    engine = Engine(Setup(task="text", task_config=stories, slot=3), MemoryBlobs())
    engine.perform(Train(2))
    assert 1 <= len(set(asked)) <= 2 + AHEAD


def test_evaluating_on_training_examples_leaves_the_stream_as_it_is(stories):
    def loss(evaluates):
        engine = Engine(Setup(task="text", task_config=stories, slot=1), MemoryBlobs())
        for _ in range(2):
            if evaluates:
                assert engine.perform(Evaluate("", (OWN,), Split.TRAINING, 64)).losses[0] > 0
            last = engine.perform(Train(2))
        return last.loss

    assert loss(True) == loss(False)


def test_training_resumes_on_the_same_examples(stories):
    def loss(*runs):
        checkpoints = MemoryCheckpoints()
        for steps in runs:
            engine = Engine(Setup(task="text", task_config=stories, slot=1), MemoryBlobs(), checkpoints)
            engine.perform(Train(steps - 1))
            last = engine.perform(Train(1))
            engine.perform(Checkpoint(b""))
        return last.loss

    assert loss(8) == loss(3, 5)


def test_a_shard_that_nobody_has_is_replaced_and_the_user_is_told(stories):
    data, notices = text.data(text.task.configure(stories), "train"), []
    index, first = load_index(stories["shards"]), ShardOrder(data.counts, 1, 0).place(0).shard
    swarm_files.current().path(index.shards[first].reference).write_bytes(b"damaged")
    assert ShardStream(data, 1, 0, notices.append).batch_at(torch.arange(4)).shape == (4, 17)
    assert f"in place of shard {first}" in notices[0]
    for shard in index.shards:
        swarm_files.current().path(shard.reference).unlink(missing_ok=True)
    with pytest.raises(ConfigError, match="no member has sent"):
        ShardStream(data, 1, 0, notices.append).move_to(0, 3, None)


def test_the_cache_drops_what_was_used_longest_ago_but_never_the_founders_shards(tmp_path):
    cache = ShardCache(tmp_path)
    own, references = cache.store.put([bytes(5000)]), [f"hub:0:{at}:{at + 100}" for at in range(20)]
    for at, reference in enumerate(references):
        cache.add(reference, bytes([at]) * 100)
        os.utime(tmp_path / "fetched" / reference.replace(":", "-"), (at, at))
    assert cache.read(references[0]) == bytes(100)
    assert cache.trim(1000) == 1000
    assert [one for one in references if cache.blob_of(one)] == [references[0], *references[-9:]]
    assert cache.trim(1) == 100 * KEPT_MIN
    assert cache.read(own) == bytes(5000)


def test_a_shard_cannot_unpack_to_more_than_the_limit(monkeypatch):
    monkeypatch.setattr(supply, "SHARD_BYTES_MAX", 1000)
    assert supply.unpack(zlib.compress(bytes(999))) == bytes(999)
    for stored in (zlib.compress(bytes(1001)), zlib.compress(b"text")[:-3], b"text"):
        with pytest.raises(ManifestError):
            supply.unpack(stored)


def test_a_shared_table_holds_the_same_examples_and_no_unused_column(tmp_path):
    rows = [[*row, "name" if at == 0 else f"Secret Person {at}"] for at, row in enumerate(customers())]
    file = write_table(tmp_path / "a.csv", rows)
    shared = table_task.task.configure(share(table_task, file, target="churned"))
    folders.set_user_data(str(file))
    own = table_task.task.configure({"target": "churned"})
    for split in ("train", "validation", "test"):
        sent, kept = ([(x.tolist(), int(y)) for x, y in table_task.data(cfg, split)] for cfg in (shared, own))
        assert sorted(sent) == sorted(kept)
    assert len(load_index(shared.shards).shards) > 1
    assert "Secret" not in str(contents(load_index(shared.shards).shards))


def test_shared_pictures_keep_their_classes_and_lose_their_names_and_metadata(tmp_path):
    folder, exif = write_pictures(tmp_path / "photos"), Image.Exif()
    exif[0x010E] = "taken at home"
    Image.new("RGB", (400, 300), "red").save(folder / "red" / "my holiday.jpg", exif=exif)
    cfg = pictures_task.task.configure(share(pictures_task, folder, size=16))
    examples = [one for split in ("train", "validation", "test") for one in pictures_task.data(cfg, split)]
    assert len(examples) == 25
    for pixels, label in examples:
        assert pixels.shape == (3, 18, 18)
        assert cfg.names[label] == ("red", "green", "blue")[pixels.float().mean((1, 2)).argmax()]
    index = load_index(cfg.shards)
    sent = b"".join(contents([*index.shards, index.validation, index.test]))
    assert b"at home" not in sent
    assert b"holiday" not in sent


def test_the_settings_for_shared_data_leave_the_checkpoints_of_other_swarms_valid():
    assert not {"source", "shards", "data_bytes", "data_licence"} & settings_of(text.Config()).keys()
    assert settings_of(text.Config(data="shared", shards="x"))["shards"] == "x"


def test_a_sample_does_not_wait_for_test_text_that_has_not_arrived(stories):
    index, cfg = load_index(stories["shards"]), text.task.configure(stories)
    validation = contents([index.validation])[0].decode()
    assert len(text.task.text(cfg)) > len(validation)
    swarm_files.current().path(index.test.reference).unlink()
    assert text.task.text(cfg) == validation
