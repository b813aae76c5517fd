"""Unusual models, optimisers and datasets."""

import math
import sys
from collections import OrderedDict, UserDict
from dataclasses import replace
from typing import Any

import msgspec
import numpy as np
import pytest
import torch
from PIL import Image
from torch import nn
from torch.utils.data import Dataset, IterableDataset, TensorDataset

from lab.trainer.helpers import plain_loop, weights
from p2ptrain.protocol.effects import Checkpoint, Combine, Evaluate, Split, Train
from p2ptrain.protocol.errors import ManifestError
from p2ptrain.protocol.inputs import Saved
from p2ptrain.protocol.types import OWN, Ref, Slot
from p2ptrain.trainer.check.report import check
from p2ptrain.trainer.data.loader import BatchLoader
from p2ptrain.trainer.losses import classification
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.result import build
from p2ptrain.trainer.task import find
from p2ptrain.trainer.training.precision import map_tensors
from p2ptrain.trainer.weights.checkpoint import FolderCheckpoints, MemoryCheckpoints
from tests.trainer.conftest import Config

A = Slot(Ref("a"))
CPU = torch.device("cpu")


class Replacing(nn.Module):
    """Replaces its tensors in each forward pass, as models with normalised weights do."""

    steps: torch.Tensor

    def __init__(self) -> None:
        super().__init__()
        self.first, self.last = nn.Linear(4, 8), nn.Linear(8, 3, bias=False)
        self.register_buffer("steps", torch.tensor(0))

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        self.last.weight.data = nn.functional.normalize(self.last.weight.data)
        if self.training:
            self.steps = self.steps + 1
        return self.last(self.first(inputs).tanh())


class HalfFrozen(nn.Sequential):
    """A frozen layer between two trained ones."""

    def __init__(self) -> None:
        super().__init__(nn.Linear(4, 8), nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 3))
        self[1].requires_grad_(False)


def adamw(net: nn.Module, cfg: Config) -> torch.optim.Optimizer:
    return torch.optim.AdamW(net.parameters(), lr=0.01, weight_decay=0.1)


@pytest.fixture
def variant():
    """Return a factory for variants of the plain toy task."""

    def make(**changes: Any) -> str:
        sys.modules["toys"].own = replace(find("toys:plain"), **changes)
        return "toys:own"

    return make


@pytest.mark.parametrize("optimizer", [None, adamw])
def test_a_model_that_replaces_its_tensors_learns_as_in_plain_pytorch(engine, variant, optimizer):
    name = variant(model=lambda cfg: Replacing(), optimizer=optimizer)
    one = engine(name)
    one.perform(Train(30))
    expected = plain_loop(name, 30).state_dict()
    for entry, view in one.trainer.vector.views(weights(one)):
        torch.testing.assert_close(view, expected[entry.name], rtol=1e-5, atol=1e-6)
    assert int(one.trainer.vector.extras.changed()["steps"]) == 30


def test_a_model_that_replaces_its_tensors_evaluates_the_named_weights(engine, variant):
    one = engine(variant(model=lambda cfg: Replacing()))
    one.perform(Combine("c", A, ((-1.0, OWN),)))
    losses = one.perform(Evaluate("x", (OWN, A))).losses
    assert losses[0] == losses[1], "negating both layers leaves the output unchanged"


def test_a_model_that_replaces_its_tensors_is_not_captured(engine, variant):
    one = engine(variant(model=lambda cfg: Replacing()))
    with pytest.raises(RuntimeError, match="replaces"):
        one.trainer.capture()


def test_an_optimizer_may_be_given_frozen_parameters_too(engine, variant):
    name = variant(model=lambda cfg: HalfFrozen(), optimizer=adamw)
    one = engine(name)
    one.perform(Train(30))
    expected = plain_loop(name, 30).state_dict()
    for entry, view in one.trainer.vector.views(weights(one)):
        torch.testing.assert_close(view, expected[entry.name], rtol=1e-5, atol=1e-6)


class Doubled(TensorDataset):
    """Transforms each example, as augmentation does."""

    def __getitem__(self, index: int) -> Any:
        inputs, label = super().__getitem__(index)
        return 2 * inputs, label


class Rows(Dataset[Any]):
    """`take` gives the first few examples, as in many libraries."""

    def __len__(self) -> int:
        return 9

    def __getitem__(self, index: int) -> Any:
        return {"x": torch.tensor(float(index))}

    def take(self, count: int) -> Any:
        raise AssertionError(count)


class Stream(IterableDataset[Any]):
    """Has a length but cannot be indexed."""

    def __iter__(self) -> Any:
        return iter(range(9))

    def __len__(self) -> int:
        return 9


def test_a_custom_getitem_is_used():
    inputs = BatchLoader(Doubled(torch.ones(5, 2), torch.arange(5)), CPU).take(torch.tensor([4, 1]))[0]
    assert inputs.tolist() == [[2, 2], [2, 2]]
    assert BatchLoader(Rows(), CPU).take(torch.tensor([4, 1]))["x"].tolist() == [4, 1]


def test_an_iterable_dataset_is_refused(engine, variant):
    with pytest.raises(ManifestError, match="cannot be indexed"):
        engine(variant(data=lambda cfg, split: Stream()))


def test_a_batch_may_be_any_mapping():
    batch = UserDict({"ids": torch.ones(2), "more": OrderedDict(mask=torch.ones(3))})
    changed = map_tensors(batch, torch.zeros_like)
    assert type(changed) is UserDict
    assert type(changed["more"]) is OrderedDict
    assert changed["ids"].sum() == changed["more"]["mask"].sum() == 0
    assert batch["ids"].sum() == 2


def test_images_and_arrays_are_compared_by_content(variant):
    def digest(example):
        return check(variant(data=lambda *_: [example]), {}, "cpu").figures.train_digest

    pixels = np.zeros((64, 64), np.uint8)
    one, same, other = Image.fromarray(pixels), Image.fromarray(pixels), Image.fromarray(pixels + 1)
    assert digest(one) == digest(same) == digest(pixels) != digest(other)
    changed = pixels.copy()
    changed[30, 30] = 1
    assert digest(changed) != digest(pixels)


class Counting(torch.optim.SGD):
    """Keeps its state in its groups and needs no `lr`, like schedule-free optimisers."""

    def __init__(self, parameters: Any) -> None:
        super().__init__(parameters, lr=0.1)
        for group in self.param_groups:
            group |= {"lr": None, "taken": 0}

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:
        for group in self.param_groups:
            group["taken"] += 1
            for parameter in group["params"]:
                parameter.sub_(parameter.grad, alpha=0.3 / group["taken"])


class Transposed(Counting):
    """Has non-contiguous state, like the results of `torch.linalg`."""

    def step(self, closure: Any = None) -> None:
        super().step()
        for parameter in self.param_groups[0]["params"]:
            self.state[parameter]["turned"] = torch.eye(3, 2).t()


@pytest.mark.parametrize("kind", [Counting, Transposed])
def test_what_an_optimizer_keeps_in_its_groups_is_saved(engine, variant, tmp_path, kind):
    name = variant(optimizer=lambda net, cfg: kind(net.parameters()))
    straight, first = engine(name), engine(name, checkpoints=FolderCheckpoints(tmp_path))
    first.tune(Setup(task=name))  # takes as many steps as the clock allows
    first.perform(Train(5))
    assert isinstance(first.perform(Checkpoint(b"")), Saved)
    second = engine(name, checkpoints=FolderCheckpoints(tmp_path))
    straight.perform(Train(10))
    second.perform(Train(5))
    assert torch.equal(weights(straight), weights(second))


def decayed(net: nn.Module, cfg: Config) -> torch.optim.Optimizer:
    matrices = [one for one in net.parameters() if one.ndim > 1]
    others = [one for one in net.parameters() if one.ndim == 1]
    return torch.optim.AdamW([{"params": matrices, "weight_decay": 0.5}, {"params": others, "lr": 0.001}])


@pytest.mark.parametrize(("before", "after"), [(None, adamw), (adamw, decayed), (decayed, None)])
def test_a_different_optimiser_starts_afresh(engine, variant, before, after):
    store = MemoryCheckpoints()
    one = engine(variant(optimizer=before), checkpoints=store)
    one.perform(Train(5))
    one.perform(Checkpoint(b""))
    other = engine(variant(optimizer=after), checkpoints=store)
    assert torch.equal(weights(one), weights(other))
    assert other.perform(Train(5)).step == 10


@pytest.mark.parametrize("noted", [{}, {"optimizer kind/AdamW": True}])
def test_older_checkpoints_without_an_optimiser_checksum_resume(engine, variant, noted):
    store = MemoryCheckpoints()
    one = engine(variant(optimizer=adamw), checkpoints=store)
    one.perform(Train(5))
    one.perform(Checkpoint(b""))
    state, _ = store.load(one.fingerprint)
    kept = {name: value for name, value in state.facts.numbers.items() if "kind" not in name}
    store.save(replace(state, facts=msgspec.structs.replace(state.facts, numbers=kept | noted)))
    other = engine("toys:own", checkpoints=store)
    assert one.perform(Train(5)).loss == other.perform(Train(5)).loss


def test_a_non_contiguous_buffer_is_saved(engine, variant, tmp_path):
    def masked(cfg: Config) -> nn.Module:
        net = find("toys:plain").model(cfg)
        net.register_buffer("mask", torch.ones(3, 4).triu().t() == 1)
        return net

    one = engine(variant(model=masked), checkpoints=FolderCheckpoints(tmp_path))
    assert isinstance(one.perform(Checkpoint(b"")), Saved)
    made = build(Setup(task="toys:own"))
    made.load_checkpoint(tmp_path)
    made.save(tmp_path / "weights.safetensors")
    made.load_file(tmp_path / "weights.safetensors")
    assert torch.equal(made.net.mask, masked(Config()).mask)


def test_accuracy_may_be_a_float(engine, variant):
    def loss(net: nn.Module, batch: Any) -> Any:
        losses, metrics = classification(net, batch)
        return losses.mean(), {"accuracy": metrics["accuracy"].float().mean().item()}

    usual, other = engine(), engine(variant(loss=loss))
    accuracies = [one.perform(Evaluate("x", (OWN,), Split.TEST)).accuracies[0] for one in (usual, other)]
    assert accuracies[0] == pytest.approx(accuracies[1]), "the last batch has fewer examples"


def test_no_micro_batch_is_too_small_for_batch_norm(engine):
    one = engine("toys:normed", task_config={"batch_size": 50})
    one.trainer.accumulation.cut(8, "memory is full")
    assert math.isfinite(one.perform(Train(1)).loss)
