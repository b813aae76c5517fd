"""Every peer computes the same partition, directly for any round."""

import hashlib
from fractions import Fraction
from math import floor

import pytest
import torch
from hypothesis import example, given, settings
from hypothesis import strategies as st

from p2ptrain.protocol.effects import Checkpoint, Evaluate, Split, Train
from p2ptrain.protocol.errors import ManifestError
from p2ptrain.protocol.types import OWN
from p2ptrain.trainer.data.loader import BatchLoader
from p2ptrain.trainer.data.partition import (
    ALWAYS,
    NEVER,
    PART_MIN,
    GroupedPartition,
    Partition,
    balance_of,
    match_frequencies,
    turns,
)
from p2ptrain.trainer.process.messages import PartitionPlan
from p2ptrain.trainer.weights.checkpoint import MemoryCheckpoints
from tests.helpers import first_of

FORMATIONS = ("static", "dynamic", "stochastic", "hybrid")
DIFFERENCES = (
    {},
    {"balance": 0.8},
    {"balance": 0.0, "classes": 1},
    {"skew": 0.5},
    {"uneven": 0.5},
)


def labels_of(count, classes=10):
    return torch.arange(count) * 7 % classes


def partitions(count, plan):
    labels = labels_of(count) if plan.by_class else None
    return [Partition(count, plan, slot, labels) for slot in range(plan.parts)]


@st.composite
def cases(draw):
    """A number of examples, and how they are divided."""
    parts = draw(st.integers(2, 6))
    plan = PartitionPlan(
        seed=draw(st.integers(0, 2**40)),
        parts=parts,
        pool=draw(st.sampled_from((0, 31))),
        formation=draw(st.sampled_from(FORMATIONS)),
        keep=draw(st.sampled_from((0.0, 0.29, 0.5, 0.7, 0.9, 0.99))),
        disjoint=draw(st.booleans()),
        **draw(st.sampled_from(DIFFERENCES)),
    )
    return draw(st.integers(150 * parts, 200 * parts)), plan, draw(st.integers(0, 10_000))


@settings(max_examples=20, deadline=None)
@given(cases())
def test_parts_in_any_round(case):
    count, plan, round_ = case
    mine = partitions(count, plan)
    before = [partition.training(round_).tolist() for partition in mine]
    after = [partition.training(round_ + 1).tolist() for partition in mine]
    held_out = [set(partition.validation.tolist()) for partition in mine]
    all_held_out = set().union(*held_out)
    static = [Partition(count, fixed(plan), slot, labels_of(count)) for slot in range(plan.parts)]
    for slot, (old, new) in enumerate(zip(before, after, strict=True)):
        assert len(set(old)) == len(old) == len(new) == len(static[slot].training())
        assert held_out[slot] == set(static[slot].validation.tolist())
        assert not all_held_out & set(old)
        assert set(old) <= set(range(count))
        if plan.formation == "hybrid":
            kept = sum(a == b for a, b in zip(old, new, strict=True))
            assert kept >= floor(Fraction(str(plan.keep)) * len(old))
    if plan.formation in ("static", "dynamic") or plan.disjoint:
        together = [index for part in before for index in part]
        assert len(set(together)) == len(together)
    if plan.pool == 0:
        assert sum(map(len, held_out)) == len(all_held_out)


@pytest.mark.parametrize("difference", DIFFERENCES, ids=str)
@pytest.mark.parametrize("formation", first_of(FORMATIONS[::-1], 2))
def test_groups_are_never_split(formation, difference):
    """Otherwise patches of a validation photograph would leak into training."""
    groups = torch.arange(900).repeat_interleave(torch.arange(900) % 4 + 1)[torch.randperm(2250)]
    for pool in (0, 100):
        plan = PartitionPlan(seed=3, parts=4, pool=pool, formation=formation, **difference)
        mine = [
            GroupedPartition(groups, plan, slot, groups % 10 if plan.by_class else None) for slot in range(4)
        ]
        trained = [partition.training(round_) for partition in mine for round_ in (0, 5)]
        held_out = torch.cat([partition.validation for partition in mine])
        assert not set(groups[torch.cat(trained)].tolist()) & set(groups[held_out].tolist())
        assert [len(part) for part in trained[::2]] == [len(part) for part in trained[1::2]]
        assert 100 <= len(held_out) < 1000


def test_the_first_validation_examples_cover_many_groups():
    """Peers validate on the first 128 examples, which must cover more than two photographs."""
    groups = torch.arange(200).repeat_interleave(100)
    assert len(groups[GroupedPartition(groups, PartitionPlan(), 0).validation[:128]].unique()) == 30


def fixed(plan):
    return PartitionPlan(
        **{name: getattr(plan, name) for name in plan.__struct_fields__} | {"formation": "static"}
    )


@given(st.integers(1, 3000), st.sampled_from((0.0, 0.1, 0.29, 0.5, 0.57, 0.7, 0.9, 0.95, 0.99)))
@settings(max_examples=100, deadline=None)
@example(1, 0.99)
def test_exactly_the_requested_share_is_kept(size, keep):
    turn = turns(torch.arange(size), torch.full((size,), size), keep)
    kept = floor(Fraction(str(keep)) * size)
    rotating = turn[turn > ALWAYS].bincount()[ALWAYS + 1 :].tolist()
    for count in rotating or [0]:
        assert size - int((turn == ALWAYS).sum()) - count == kept
    assert int((turn == NEVER).sum()) < max(2, len(rotating)) or not rotating


@pytest.mark.parametrize(("count", "parts"), [(1000, 1), (1000, 7), (64, 32)])
def test_static_parts_are_complete(count, parts):
    mine = partitions(count, PartitionPlan(seed=3, parts=parts))
    size = count // parts
    for partition in mine:
        assert len(partition.validation) == max(1, round(0.15 * size))
        assert len(partition.training()) + len(partition.validation) == size
    seen = torch.cat([torch.cat([partition.training(), partition.validation]) for partition in mine]).tolist()
    assert len(seen) == len(set(seen)) == count // parts * parts


def test_dynamic_parts_are_complete_in_a_round_and_eventually_cover_everything():
    mine = partitions(1003, PartitionPlan(seed=3, parts=4, formation="dynamic"))
    all_held_out = {index for partition in mine for index in partition.validation.tolist()}
    union = {index for partition in mine for index in partition.training(7).tolist()}
    assert len(union) == 4 * (250 - 38)  # three are left out, others in another round
    seen = {index for round_ in range(40) for index in mine[0].training(round_).tolist()}
    assert seen == set(range(1003)) - all_held_out


@pytest.mark.parametrize("disjoint", [False, True])
def test_hybrid_parts_are_disjoint_only_on_request(disjoint):
    mine = partitions(2000, PartitionPlan(seed=3, parts=4, formation="hybrid", disjoint=disjoint))
    union = {index for partition in mine for index in partition.training(7).tolist()}
    assert (len(union) == 4 * 425) is disjoint
    seen = {index for round_ in range(120) for index in mine[0].training(round_).tolist()}
    assert len(seen) == 1700


def test_members_that_share_a_part_sample_independently():
    plan = PartitionPlan(parts=4, formation="stochastic")
    first, fifth = (Partition(1000, plan, slot) for slot in (0, 4))
    assert torch.equal(first.validation, fifth.validation)
    assert set(first.training(1).tolist()) != set(fifth.training(1).tolist())
    plan = PartitionPlan(parts=4, formation="dynamic")
    first, fifth = (Partition(1000, plan, slot) for slot in (0, 4))
    assert torch.equal(first.training(1), fifth.training(1))


@pytest.mark.parametrize(
    ("balance", "formation"),
    [
        pytest.param(
            balance, formation, marks=() if formation == "static" or balance == 0.8 else pytest.mark.thorough
        )
        for balance in (0.0, 0.3, 0.8, 0.9, 1.0)
        for formation in FORMATIONS
    ],
)
def test_balance_is_what_was_asked_for(balance, formation):
    plan = PartitionPlan(parts=10, balance=balance, formation=formation)
    labels = labels_of(20_000)
    for slot in range(3):
        partition = Partition(20_000, plan, slot, labels)
        for examples in (partition.training(3), partition.validation):
            assert balance_of(labels, examples, plan) == pytest.approx(balance, abs=0.12)
    many = torch.arange(20_000) % 200
    few = PartitionPlan(parts=5, balance=balance, formation=formation)
    measured = balance_of(many, Partition(20_000, few, 1, many).training(3), few)
    assert measured == pytest.approx(balance, abs=0.12)  # two of 200 classes cannot fill a fifth of the data


def test_one_main_class_is_the_pathological_partition():
    plan = PartitionPlan(parts=10, balance=0.0, classes=1)
    labels = labels_of(1000)
    held = [set(labels[partition.training()].tolist()) for partition in partitions(1000, plan)]
    assert sorted(label for classes in held for label in classes) == list(range(10))


def test_class_shares_stay_while_examples_change():
    plan = PartitionPlan(parts=5, skew=0.3, formation="hybrid", disjoint=True)
    labels = labels_of(3000)
    partition = Partition(3000, plan, 2, labels)
    counts = [labels[partition.training(round_)].bincount(minlength=10) for round_ in (0, 1, 8)]
    assert torch.equal(counts[0], counts[1])
    assert torch.equal(counts[0], counts[2])
    assert len(counts[0].unique()) > 3


@pytest.mark.parametrize("difference", [{"skew": 0.3}, {"uneven": 1.0}])
def test_uneven_parts_have_their_minimum(difference):
    for seed in range(5):
        plan = PartitionPlan(seed=seed, parts=8, **difference)
        sizes = [len(d.training()) + len(d.validation) for d in partitions(1600, plan)]
        assert min(sizes) >= PART_MIN
        assert sum(sizes) == 1600
        assert max(sizes) > 1.5 * min(sizes)
    with pytest.raises(ManifestError, match="enough"):
        partitions(100, PartitionPlan(parts=6, **difference))


def test_labels_may_have_gaps():
    plan = PartitionPlan(parts=4, balance=0.5, formation="dynamic")
    labels = labels_of(1000)
    gaps = labels * 10**12 - 5
    assert torch.equal(
        Partition(1000, plan, 1, labels).training(2), Partition(1000, plan, 1, gaps).training(2)
    )


def test_too_few_examples():
    with pytest.raises(ManifestError, match="too few for 6 parts"):
        Partition(10, PartitionPlan(parts=6), 0)
    with pytest.raises(ManifestError, match="too few"):
        Partition(10, PartitionPlan(pool=20), 0)


GOLDEN = {
    "static": ({}, "67593ac3ebff1c48"),
    "static-pool": ({"pool": 100}, "5cde85daf142bb1b"),
    "static-skew": ({"skew": 0.5}, "b5e78027ffbb2757"),
    "static-balance": ({"balance": 0.8}, "1da136fbe3022cf3"),
    "static-uneven": ({"uneven": 0.5}, "a70534a716ae7127"),
    "dynamic": ({"formation": "dynamic"}, "8ad6e0d65c222fd5"),
    "dynamic-skew": ({"formation": "dynamic", "skew": 0.5}, "6a98bfc55ce17f87"),
    "stochastic": ({"formation": "stochastic"}, "4bde6c8cbd146457"),
    "stochastic-balance": ({"formation": "stochastic", "balance": 0.9}, "f736e737d3e7f76b"),
    "hybrid": ({"formation": "hybrid"}, "086f5e7b4003f6d4"),
    "hybrid-disjoint": (
        {"formation": "hybrid", "disjoint": True, "keep": 0.7, "skew": 0.5},
        "2dd740cc1c841cc0",
    ),
}
"""These must never change, or peers of different versions would train on each other's data."""


def digest(plan):
    partition = Partition(1237, PartitionPlan(seed=11, parts=5, **plan), 8, labels_of(1237))
    total = hashlib.sha256(partition.validation.numpy().astype("<i8").tobytes())
    for round_ in (0, 1, 2, 5000):
        total.update(partition.training(round_).numpy().astype("<i8").tobytes())
    return total.hexdigest()[:16]


@pytest.mark.parametrize("name", GOLDEN)
def test_partitions_never_change(name):
    plan, expected = GOLDEN[name]
    assert digest(plan) == expected


@pytest.mark.parametrize("plan", [{}, {"skew": 0.5}, {"balance": 0.5}, {"uneven": 0.5}])
def test_validation_data_resembles_training_data(plan):
    labels = labels_of(10_000)
    for slot in range(10):
        partition = Partition(10_000, PartitionPlan(seed=3, parts=10, **plan), slot, labels)
        trained, held = (
            labels[part].bincount(minlength=10) / len(part)
            for part in (partition.training(0), partition.validation)
        )
        assert 0.5 * float((trained - held).abs().sum()) < 0.35, (slot, trained, held)


# -- in training -----------------------------------------------------------------------------------

DRAWN = {"parts": 4, "formation": "stochastic"}


def test_steps_are_taken_on_the_examples_of_their_round(engine, monkeypatch):
    one = engine(**DRAWN)
    partition = Partition(200, PartitionPlan(**DRAWN), 0)
    taken = []
    take = BatchLoader.take
    monkeypatch.setattr(
        BatchLoader, "take", lambda self, at: taken.append(set(at.tolist())) or take(self, at)
    )
    for round_ in (3, 4, 3):
        one.begin(Train(2, round_))
        one.advance()
        examples = set(partition.training(round_).tolist())
        assert all(indices <= examples for indices in taken)
        assert len(taken) == 2
        taken.clear()


def test_a_round_resumes_exactly(engine):
    straight, checkpoints = engine(**DRAWN), MemoryCheckpoints()
    for round_ in (0, 1, 2):
        straight.perform(Train(7, round_))
    first = engine(checkpoints=checkpoints, **DRAWN)
    first.perform(Train(7, 0))
    first.perform(Train(3, 1))
    first.perform(Checkpoint(b""))
    second = engine(checkpoints=checkpoints, **DRAWN)
    second.perform(Train(4, 1))
    second.perform(Train(7, 2))
    assert torch.equal(straight.trainer.vector.flat, second.trainer.vector.flat)


def test_test_data_matches_the_local_class_frequencies():
    labels = torch.tensor([0, 1, 2, 0, 1, 2, 0, 1, 2, 0, 1, 2, 0, 0])
    own = torch.tensor([2] * 50 + [0] * 25 + [7] * 5)
    taken = labels[match_frequencies(labels, own)]
    assert sorted(taken.tolist()) == [0, 0, 2, 2, 2, 2]  # all of class 2, and half as many of class 0
    assert match_frequencies(labels, torch.tensor([7])).all()


def test_a_peer_is_tested_on_data_like_its_own(engine):
    even, skewed = engine(parts=4), engine(parts=4, balance=0.0, classes=1)
    counts = [one.perform(Evaluate("t", (OWN,), Split.ALIKE)).examples for one in (even, skewed)]
    assert counts[0] == len(even.splits.test) > counts[1] > 0
    assert set(classes(skewed.splits.alike)) == set(classes(skewed.splits.training))


def classes(examples):
    return examples.take(slice(None))[1].tolist()
