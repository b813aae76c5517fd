import hashlib
from functools import lru_cache
from typing import Any, NamedTuple

import torch
from msgspec.structs import replace
from torch import Tensor

from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import ManifestError
from p2ptrain.trainer.data import folders
from p2ptrain.trainer.data.loader import Examples, Source, is_map_style, tensors_of
from p2ptrain.trainer.data.partition import Division, Grouped, Plan, as_frequent
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.seeds import mix, permutation
from p2ptrain.trainer.task import Task

SAMPLED = 64
"""Examples included in the digest."""


class Selection:
    """A subset of a dataset, in a fixed order.

    Attributes:
        balance: see `partition.balance_of`; None if classes are ignored.
        round: the round that the examples belong to.
        index_device, prefetches: see `BatchLoader`.
    """

    balance: float | None = None
    round = 0

    def __init__(self, source: Source, indices: Tensor) -> None:
        self._source = source
        self._indices = indices.to(source.index_device)
        self.index_device, self.prefetches = source.index_device, source.prefetches

    def __len__(self) -> int:
        return len(self._indices)

    def take(self, positions: Tensor | slice) -> Any:
        """Return the examples at these positions as one batch on the device."""
        return self._source.take(self._indices[positions])

    def prefetch(self, positions: Tensor) -> None:
        self._source.prefetch(self._indices[positions])

    @property
    def groups(self) -> Tensor | None:
        """Each example's group, if the dataset has groups."""
        groups = self._source.groups
        return None if groups is None else groups[self._indices.cpu()]

    def first(self, count: int) -> "Selection":
        """Return the first `count` examples, or all if it is 0."""
        return Selection(self._source, self._indices[:count]) if count else self

    def set_round(self, round_: int) -> None:
        """Switch to a round's examples. Most selections never change."""


class Training(Selection):
    """A peer's training examples. They may change between rounds, but their number does not."""

    def __init__(self, source: Source, partition: Division | Grouped) -> None:
        super().__init__(source, partition.training(0))
        self._partition = partition
        self.balance = partition.balance

    def set_round(self, round_: int) -> None:
        if round_ != self.round:
            self.round, self._indices = round_, self._partition.training(round_).to(self.index_device)


class Splits(NamedTuple):
    """A peer's disjoint splits. `alike` is the subset of `test` with the local class frequencies."""

    training: Selection
    validation: Selection
    test: Selection
    alike: Selection


def split(task: Task, cfg: Any, device: torch.device, setup: Setup) -> Splits:
    """Return a peer's splits. Raises ManifestError if the data is too small or cannot be indexed."""
    train = Source(load(task, cfg, "train"), device, task.collate)
    test = Source(load(task, cfg, "test"), device, task.collate)
    plan = replace(plan_of(setup), holds_out=task.validation is None)
    labels = train.labels() if plan.by_class else None
    groups = train.groups
    partition = (
        Division(len(train), plan, setup.slot, labels)
        if groups is None
        else Grouped(groups, plan, setup.slot, labels)
    )
    everything = alike = permutation(len(test), "test", setup.seed)
    if labels is not None:
        alike = everything[as_frequent(test.labels()[everything], labels[partition.training()])]
    validation = Selection(train, partition.validation)
    if task.validation is not None:
        held = Source(load(task, cfg, "validation"), device, task.collate)
        validation = Selection(held, permutation(len(held), "validation", setup.seed))
    return Splits(Training(train, partition), validation, Selection(test, everything), Selection(test, alike))


def plan_of(setup: Setup) -> Plan:
    return Plan(**{name: getattr(setup, name) for name in Plan.__struct_fields__ if name != "holds_out"})


def load(task: Task, cfg: Any, split: str) -> Examples:
    """Return a task's dataset, shared by all engines in the process. Borrow the generators first.

    Raises:
        ManifestError: it is empty or not map-style.
    """
    return loaded(task, cfg, split, folders.own() if task.inspect else None)


@lru_cache(maxsize=8)
def loaded(task: Task, cfg: Any, split: str, _own_files: object = None) -> Examples:
    """The cache behind `load`."""
    torch.default_generator.manual_seed(mix(split))  # random data must be the same on every peer
    examples: Any = (
        task.validation(cfg) if task.validation and split == "validation" else task.data(cfg, split)
    )
    if not is_map_style(examples):
        raise ManifestError(
            f"the {split} data of the task {task.name} cannot be indexed", "return a map-style dataset"
        )
    if len(examples) == 0:
        raise ManifestError(f"the task {task.name} has no {split} data")
    return examples  # type: ignore[no-any-return]


class Order:
    """Reshuffles the examples every epoch and drops a final partial batch.

    Two epochs are cached so that prefetching can cross their boundary.
    """

    def __init__(
        self, count: int, batch_size: int, seed: int, slot: int, index_device: torch.device | None = None
    ) -> None:
        self._device = index_device
        self.batch_size = min(batch_size, count)
        self._count = count
        self._key = (seed, slot)
        self._epochs: dict[int, Tensor] = {}

    @property
    def epoch_steps(self) -> int:
        return self._count // self.batch_size

    def positions(self, step: int) -> Tensor:
        """Return the positions of a step's examples."""
        epoch, batch = divmod(step, self.epoch_steps)
        if epoch not in self._epochs:
            self._epochs = dict(list(self._epochs.items())[-1:])
            self._epochs[epoch] = permutation(self._count, "epoch", *self._key, epoch).to(self._device)
        return self._epochs[epoch][batch * self.batch_size : (batch + 1) * self.batch_size]


def summary(examples: Examples, frozen: str = "") -> str:
    """Return a line for members to compare: `#1f0c2a9e: 1,200 examples in 3 classes: bark, brick, sand`.

    Only integer tensors are hashed, since the same files give different floats on different CPUs. `frozen` is
    a digest of the frozen weights, if any.
    """
    given = getattr(examples, "classes", None)
    names = [str(name) for name in given] if isinstance(given, list | tuple) else []
    text = f"{len(examples):,} examples" + (f" in {len(names)} classes: {', '.join(names)}" if names else "")
    line = (f"frozen weights {frozen}, {text}" if frozen else text).encode(errors="replace")
    digest = hashlib.sha256(line)
    for tensor in tensors_of(examples) or ():
        if isinstance(tensor, Tensor) and not (tensor.is_floating_point() or tensor.is_complex()):
            digest.update(tensor[:: max(1, len(tensor) // SAMPLED)].cpu().numpy().tobytes())
    return f"#{digest.hexdigest()[:8]}: {line[: limits.SUMMARY_CHARS_MAX - 11].decode(errors='ignore')}"
