"""Toy tasks, importable as `toys:NAME`, and the `engine` fixture."""

import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cache
from importlib.metadata import packages_distributions
from types import ModuleType
from typing import Any

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import Dataset, TensorDataset

from lab.trainer.helpers import InspectedEngine
from p2ptrain.trainer.losses import classification
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.task import Task
from p2ptrain.trainer.weights.blobs import MemoryBlobs
from tests.trainer.tiny_gpt import gpt  # noqa: F401


@dataclass(frozen=True)
class Config:
    lr: float = 0.05
    momentum: float = 0.9
    batch_size: int = 16
    accumulate: int = 1
    dropout: float = 0.1


def data(cfg: Config, split: str) -> TensorDataset:
    inputs = torch.randn(200 if split == "train" else 50, 4)
    return TensorDataset(inputs, (inputs.sum(1) > 0).long() + (inputs[:, 0] > 1).long())


def plain(cfg: Config) -> nn.Module:
    return nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Dropout(cfg.dropout), nn.Linear(8, 3))


def normed(cfg: Config) -> nn.Module:
    return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 3))


def adam(net: nn.Module, cfg: Config) -> torch.optim.Optimizer:
    return torch.optim.Adam(net.parameters(), lr=0.01)


def batch_loss(net: nn.Module, batch: Any) -> torch.Tensor:
    inputs, classes = batch
    return cross_entropy(net(inputs), classes)


class Pairs(Dataset[Any]):
    """The same examples, one by one."""

    def __init__(self, cfg: Config, split: str) -> None:
        self._examples = data(cfg, split)

    def __len__(self) -> int:
        return len(self._examples)

    def __getitem__(self, index: int) -> Any:
        return self._examples[index]


TASKS = {
    "plain": Task("plain", version="1", model=plain, data=data, loss=classification, config=Config),
    "normed": Task(
        "normed", version="1", model=normed, data=data, loss=batch_loss, config=Config, optimizer=adam
    ),
    "pairs": Task("pairs", version="1", model=plain, data=Pairs, loss=classification, config=Config),
}


scan_once = cache(packages_distributions)
"""The scan is slow. Its answer must be true, since transformers keeps the one that it got at its import."""


@pytest.fixture(autouse=True)
def toys(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr("importlib.metadata.packages_distributions", scan_once)
    torch.set_num_threads(1)
    module = ModuleType("toys")
    module.__dict__.update(TASKS)
    sys.modules["toys"] = module
    yield
    del sys.modules["toys"]


@pytest.fixture
def engine() -> Callable[..., InspectedEngine]:
    """Return a factory: `engine("toys:plain", slot=1)`."""

    def make(
        task: str = "toys:plain", blobs: Any = None, checkpoints: Any = None, **setup: Any
    ) -> InspectedEngine:
        return InspectedEngine(Setup(task=task, costs=False, **setup), blobs or MemoryBlobs(), checkpoints)

    return make
