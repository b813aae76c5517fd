"""Batch order and loading. Prefetching never changes the batches."""

import sys
import threading
from collections import namedtuple
from dataclasses import replace
from typing import Any

import pytest
import torch
from torch.utils.data import Dataset, TensorDataset

from p2ptrain.protocol.effects import Evaluate, Train
from p2ptrain.protocol.errors import ManifestError
from p2ptrain.protocol.types import OWN
from p2ptrain.trainer.data import loader
from p2ptrain.trainer.data.loader import BatchLoader, BatchOrder
from p2ptrain.trainer.task import find

CPU = torch.device("cpu")


class Recorded(Dataset[Any]):
    """Records the thread that loads each example, and adds optional noise."""

    def __init__(self, count: int, noise_scale: float = 0.0) -> None:
        self.threads: list[str] = []
        self._count, self._noise_scale = count, noise_scale

    def __len__(self) -> int:
        return self._count

    def __getitem__(self, index: int) -> Any:
        if index >= self._count:
            raise IndexError
        self.threads.append(threading.current_thread().name)
        value = torch.tensor([index / 10, 1.0, -1.0, 0.5])
        noise = self._noise_scale * torch.rand(4) if self._noise_scale else 0.0
        return value + noise, index % 3


def ahead(threads: list[str]) -> int:
    return sum("examples" in name for name in threads)


def trained(engine, monkeypatch, noise_scale: float, *, prefetch: bool):
    """Train with or without prefetching."""
    made = {}

    def data(cfg, split):
        made[split] = Recorded(200 if split == "train" else 50, noise_scale)
        return made[split]

    sys.modules["toys"].recorded = replace(find("toys:plain"), data=data, version=f"{noise_scale} {prefetch}")
    with monkeypatch.context() as patched:
        if not prefetch:
            patched.setattr(BatchLoader, "prefetch", lambda *_: None)
        one = engine("toys:recorded")
        losses = [one.perform(Train(9)).loss]
        one.perform(Evaluate("x", (OWN,)))
        losses.append(one.perform(Train(15)).loss)
    return losses, one.trainer.vector.flat, made["train"].threads


@pytest.mark.parametrize("noise_scale", [0.0, 0.5])
def test_prefetching_changes_nothing(engine, monkeypatch, noise_scale):
    losses, weights, threads = trained(engine, monkeypatch, noise_scale, prefetch=True)
    others, alone, main_only = trained(engine, monkeypatch, noise_scale, prefetch=False)
    assert losses == others
    assert torch.equal(weights, alone)
    assert ahead(main_only) == 0
    if noise_scale:
        assert ahead(threads) == 0, "random draws would depend on timing"
    else:
        assert ahead(threads) > 300


def test_skipped_and_surplus_batches_are_dropped(monkeypatch):
    monkeypatch.setattr(loader, "PREFETCH_MAX", 3)
    examples = Recorded(100)
    one = BatchLoader(examples, CPU)

    def was_prefetched(index):
        before = examples.threads.count(here := threading.current_thread().name)
        assert one.take(torch.tensor([index]))[1].tolist() == [index % 3]
        return examples.threads.count(here) == before

    assert not was_prefetched(0)
    for index in (1, 2, 3, 4):
        one.prefetch(torch.tensor([index]))
    assert [was_prefetched(index) for index in (1, 3, 2, 4)] == [False, True, False, True]


def test_an_error_in_the_data_is_not_lost():
    one = BatchLoader(Recorded(10), CPU)
    one.take(torch.tensor([1]))
    one.prefetch(torch.tensor([10]))
    with pytest.raises(ManifestError, match="example 10 "):
        one.take(torch.tensor([10]))


def test_tensors_on_the_device_are_not_prefetched():
    one = BatchLoader(TensorDataset(torch.arange(10.0)), CPU)
    assert not one.prefetches
    one.prefetch(torch.tensor([1]))
    assert one.take(torch.tensor([1]))[0].tolist() == [1]


def test_a_dataset_may_give_batches_and_labels_itself():
    class Whole(Recorded):
        labels = torch.tensor([2, 1, 0])

        def batch_at(self, indices):
            return indices * 10, indices

    one = BatchLoader(Whole(3), CPU)
    assert one.take(torch.tensor([2, 0]))[0].tolist() == [20, 0]
    assert one.labels().tolist() == [2, 1, 0]


def test_an_epoch_shows_every_example_once():
    order = BatchOrder(50, 10, seed=1, slot=0)
    epochs = [[order.positions(step) for step in range(5 * epoch, 5 * epoch + 5)] for epoch in range(2)]
    for epoch in epochs:
        assert sorted(torch.cat(epoch).tolist()) == list(range(50))
    assert not torch.equal(epochs[0][0], epochs[1][0])
    assert torch.equal(BatchOrder(50, 10, seed=1, slot=0).positions(7), epochs[1][2])
    assert not torch.equal(BatchOrder(50, 10, seed=1, slot=1).positions(0), epochs[0][0])


@pytest.mark.parametrize("members", [2, 4, 16])
def test_members_together_see_every_example_once_before_any_twice(members):
    orders = [BatchOrder(160, 5, seed=1, slot=slot) for slot in range(members)]
    seen = [order.positions(step) for order in orders for step in range(32 // members)]
    assert sorted(torch.cat(seen).tolist()) == list(range(160))


def test_the_last_smaller_batch_is_left_out():
    order = BatchOrder(25, 10, seed=1, slot=0)
    assert {len(order.positions(step)) for step in range(10)} == {10}
    small = BatchOrder(3, 10, seed=1, slot=0)
    assert small.batch_size == len(small.positions(9)) == 3


def test_tensors_and_single_examples_give_the_same_batch():
    tensors = TensorDataset(torch.arange(10.0), torch.arange(10))
    indices = torch.tensor([3, 1, 4])
    fast = BatchLoader(tensors, CPU).take(indices)
    slow = BatchLoader([tensors[i] for i in range(10)], CPU).take(indices)
    for ours, theirs in zip(fast, slow, strict=True):
        assert torch.equal(ours, theirs)
    named = BatchLoader([{"x": torch.tensor(i), "name": str(i)} for i in range(5)], CPU).take(indices)
    assert named["x"].tolist() == [3, 1, 4]
    assert named["name"] == ["3", "1", "4"]
    point = namedtuple("point", "x y")
    pairs = BatchLoader([point(i, -i) for i in range(5)], CPU).take(indices)
    assert pairs.y.tolist() == [-3, -1, -4]
    own = BatchLoader(tensors, CPU, collate=len)
    assert own.take(indices) == 3
