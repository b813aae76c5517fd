"""Several sources with weights, duplicates, and the answers of a GPT's later stage."""

from collections import Counter

import numpy as np
import pytest
import torch
from torch.nn.functional import cross_entropy

from lab.own_files import own_cache, records, story, write_parquet, write_story  # noqa: F401
from lab.stand_in_hub import running_hub  # noqa: F401
from lab.tasks.language_models import configured, talk, talks, write_records
from p2ptrain.cli.common.data_flags import mixed
from p2ptrain.data import vocabulary
from p2ptrain.data.batches.mixture import MixedOrder
from p2ptrain.data.batches.order import ShardOrder
from p2ptrain.data.batches.stream import ShardStream
from p2ptrain.data.sources import splits
from p2ptrain.data.storage.index import load_index
from p2ptrain.models import start as models_start
from p2ptrain.operations.data.files import resolve_data_path
from p2ptrain.protocol.errors import ConfigError, ManifestError
from p2ptrain.tasks import text
from p2ptrain.trainer.data import mix as data_mix
from tests.tasks.hub_swarms import small_shards  # noqa: F401

TINY = {"size": "140k", "context": 32, "data": "shared"}


def mix(*given):
    return resolve_data_path(mixed(None, None, tuple(map(str, given))))


def marked(mark, count=1500):
    return [one.replace(" ", f" {mark}") for one in records(count)]


def write_documents(file, texts):
    return write_records(file, [{"text": one} for one in texts])


def first_examples(cfg, count, slot=0):
    stream = ShardStream(text.data(cfg, "train"), 1, slot, print, is_divided=True)
    stream.move_to(0, count, None)
    return [stream[at] for at in range(count)]


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        ("", ":20%", [0, 0.2]),
        (":3", ":1", [0.75, 0.25]),
        ("=0,8", " : .2 ", [0.8, 0.2]),
        (":87,5 %", ":12.5%", [0.875, 0.125]),
        ("", ":2", "leave nothing"),
        (":50%", ":20%", "add up to 70"),
        ("", ":0", "above 0"),
        ("", ":-1", "above 0"),
        (":half", "", "no file or folder"),
    ],
)
def test_weights_as_people_type_them(tmp_path, first, second, expected):
    given = f"{write_story(tmp_path / 'a=1')}{first}", f"fineweb-edu{second}"
    if isinstance(expected, str):
        with pytest.raises(ConfigError, match=expected):
            mix(*given)
    else:
        choices = data_mix.choices(mix(*given))
        assert [one.share for one in choices] == expected
        assert mix(*choices) == mix(*given)


def test_files_and_two_data_sets_are_read_by_their_weights(tmp_path, hub):
    given = [write_documents(tmp_path / "secret.jsonl", marked("X", 300))]
    for mark, share in (("Y", 30), ("Z", 7)):
        write_parquet(tmp_path / mark / "train.parquet", marked(mark), 20)
        given.append(f"{hub.add(f'us/{mark}', tmp_path / mark)}:{share}%")
    cfg = configured(mix(*given), **TINY)
    decode = vocabulary.text_encoder(cfg).tokenizer.decode

    def shares(examples):
        marks = Counter(mark for one in examples for mark in "XYZ" if mark in decode(one.tolist()))
        return {mark: count / len(examples) for mark, count in marks.items()}

    expected = {"X": 0.63, "Y": 0.3, "Z": 0.07}
    assert shares(first_examples(cfg, 1000, slot=3)) == pytest.approx(expected, rel=0.02)
    assert shares(list(text.data(cfg, "validation"))) == pytest.approx(expected, abs=0.02)
    assert cfg.sources == "63 % text 1, 30 % us/Y, 7 % us/Z"
    assert 0 < cfg.founders_bytes < cfg.data_bytes / 10
    index = load_index(cfg.shards)
    assert "secret" not in f"{cfg} {index}"
    for source in index.others:
        assert {index.hub_of(one).repository for one in source.hub.pinned} == {source.name}
    with pytest.raises(ManifestError):
        index.hub_of("hub:0:0:10")


def test_a_large_source_goes_on_while_a_small_one_repeats():
    order = MixedOrder([ShardOrder([10] * 3, 1, 0), ShardOrder([10] * 50, 1, 0)], [75, 25], 0)
    read = Counter(order.place(at)[:2] for at in range(3 * order.total))
    assert order.total == 40
    assert Counter((shard < 3, times) for (shard, _), times in read.items()) == {
        (True, 3): 30,
        (False, 1): 30,
    }
    assert set(order.shards(17, 60, 0)) == {order.place(at).shard for at in range(17, 61)}


def test_sources_that_cannot_be_mixed_are_refused(tmp_path):
    both = [write_story(tmp_path / name) for name in ("a.txt", "b.txt")]
    with pytest.raises(ConfigError, match="--share-data"):
        configured(mix(*both))
    with pytest.raises(ConfigError, match="all the documents"):
        configured(mix(*both), **TINY)
    with pytest.raises(ConfigError, match="twice"):
        mix(both[0], both[0])


def test_duplicates_are_dropped_and_counted(tmp_path, capsys):
    clean = configured(write_documents(tmp_path / "a.jsonl", records(300)), **TINY)
    copies = write_documents(tmp_path / "b.jsonl", records(300) * 4)
    assert configured(copies, **TINY).shards == clean.shards
    assert "left out 900 documents (line 301, " in capsys.readouterr().err
    configured(mix(tmp_path / "a.jsonl", write_documents(tmp_path / "c.jsonl", records(500))), **TINY)
    assert "left out 300 documents (line 1, " in capsys.readouterr().err


def test_duplicates_within_a_shard_of_the_hub_are_dropped(tmp_path, hub):
    write_parquet(tmp_path / "r" / "train.parquet", sorted(records(2000) * 2), 20)
    documents = (
        text.data(configured(hub.add("us/twice", tmp_path / "r"), **TINY), "train").read(3).split(b"\0")
    )
    assert len(documents) == len(set(documents)) > 20


def test_keys_that_are_sorted_in_groups_give_the_same_duplicates(monkeypatch):
    monkeypatch.setattr(splits, "KEYS_AT_ONCE", 100)
    rng = np.random.default_rng(1)
    keys = rng.choice(rng.integers(-(2**63), 2**63, 500), 2000)
    given = rng.integers(0, 3, 2000)
    pairs = list(zip(keys.tolist(), given.tolist(), strict=True))
    expected = [pairs.index(one) < at or one[0] in keys[:9] for at, one in enumerate(pairs)]
    assert splits.duplicates(keys, given, keys[:9]).tolist() == expected


def later_stage(tmp_path, data, **settings):
    first = configured(write_story(tmp_path / "first.txt"), **TINY)
    start = models_start.save(text.model(first), first.schema)
    return configured(data, **TINY | {"context": 128} | settings, start=start)


def test_a_later_stage_of_our_gpt_trains_on_the_answers(tmp_path):
    chats = write_records(tmp_path / "chats.jsonl", talks(100))
    cfg = later_stage(tmp_path, chats)
    examples = first_examples(cfg, 3)
    net = text.model(cfg)
    with torch.no_grad():
        losses = text.loss(net, text.task.collate(examples))[0]
        for one, loss in zip(examples, losses, strict=True):
            torch.testing.assert_close(
                loss, cross_entropy(net(one["input_ids"][None])[0, :-1], one["labels"][1:])
            )
            trained = one["labels"][one["labels"] >= 0].tolist()
            answer = vocabulary.text_encoder(cfg).tokenizer.decode(trained).strip()
            assert answer in [it["messages"][1]["content"] for it in talks(100)]
            assert trained[-1] == 0


def test_the_weights_of_conversations_and_documents_count_tokens(tmp_path):
    chats = write_records(
        tmp_path / "a.jsonl", [{"messages": talk(f"{at}?", "the cat")} for at in range(100, 300)]
    )
    plain = write_documents(tmp_path / "b.jsonl", [story(12, at) for at in range(100)])
    tokens = Counter()
    for one in first_examples(later_stage(tmp_path, mix(chats, f"{plain}:40%")), 2000):
        tokens[bool(one["labels"][1] >= 0)] += len(one["input_ids"])
    assert tokens[True] / tokens.total() == pytest.approx(0.4, rel=0.02)
