"""Loads a task's datasets and serves a peer's splits as batches on the device.

Splits depend only on the manifest's seed and the peer's slot, and batches also on the number of examples
taken so far, so a run can resume exactly without saving any other loader state.
"""

import hashlib
import math
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import lru_cache
from threading import Lock
from typing import Any, NamedTuple, Protocol

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import Dataset, IterableDataset, TensorDataset, default_collate

from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import ManifestError
from p2ptrain.protocol.limits import GIB
from p2ptrain.protocol.manifest import SHARED
from p2ptrain.trainer.data import folders
from p2ptrain.trainer.data.partition import GroupedPartition, Partition, match_frequencies
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.seeds import derive_seed, permutation, start_of
from p2ptrain.trainer.task import Task, user_code
from p2ptrain.trainer.training.memory import free_bytes
from p2ptrain.trainer.training.precision import map_tensors

GPU_DATA_SHARE = 0.25
"""Data is kept on the GPU if it needs at most this share of the free memory (guess)."""

ON_DEVICE_BYTES_MAX = GIB
"""The limit if free memory is unknown (guess)."""

PREFETCH_MAX = 64
"""The most batches or micro-batches prefetched at a time."""

SAMPLED = 64
"""Examples included in the digest."""


Collate = Callable[[list[Any]], Any]


class Examples(Protocol):
    """A map-style dataset. Any randomness must come from torch's global generator.

    Optional extras: `batch_at(indices)` returns a whole batch; `labels` holds every example's class (int64,
    shape (count,)); `groups` holds a group number or name per example (see `GroupedPartition`);
    `caveats` holds sentences that are shown beside every score. `is_memorised` says that the training data
    is to be learnt by heart, and its last `late` examples then wait for round 1. `is_by_time` says that
    the test data is the newest, which the model that is delivered may learn once it has been scored.
    """

    def __len__(self) -> int: ...

    def __getitem__(self, index: int) -> Any: ...


def is_map_style(examples: object) -> bool:
    has_all = hasattr(examples, "__getitem__") and hasattr(examples, "__len__")
    return has_all and not isinstance(examples, IterableDataset)  # whose `__getitem__` only raises


def tensors_of(examples: object) -> tuple[Tensor, ...] | None:
    """Return the tensors of a plain `TensorDataset`, or None for any other dataset."""
    if isinstance(examples, TensorDataset) and type(examples).__getitem__ is TensorDataset.__getitem__:
        return examples.tensors
    return None


class BatchLoader:
    """Loads examples as batches on the device. The data stays there if it fits, or else is prefetched.

    Attributes:
        index_device: keeping indices on this device avoids a synchronisation.
        prefetches: whether `prefetch` has any effect.
        groups: each example's group (int64, shape (count,)), or None.

    Raises:
        ManifestError: the dataset's `groups` has the wrong length.
    """

    def __init__(self, examples: Examples, device: torch.device, collate: Collate | None = None) -> None:
        self._examples = examples
        self._device = device
        self._collate = collate or default_collate
        self.groups = _groups(examples)
        self.caveats: tuple[str, ...] = tuple(getattr(examples, "caveats", ()))
        self.is_memorised = getattr(examples, "is_memorised", False) is True
        self.is_by_time = getattr(examples, "is_by_time", False) is True
        self._batch_at = getattr(examples, "batch_at", None) if collate is None else None
        self._tensors = tensors_of(examples) if collate is None else None
        if self._tensors and sum(tensor.nbytes for tensor in self._tensors) <= _data_budget_bytes(device):
            self._tensors = tuple(tensor.to(device) for tensor in self._tensors)
        self.index_device = torch.device("cpu") if self._tensors is None else self._tensors[0].device
        self._prefetcher = _Prefetcher(self._fetch)
        self.prefetches = self._tensors is None or self.index_device != device

    def __len__(self) -> int:
        return len(self._examples)

    def labels(self) -> Tensor:
        """Return each example's class (int64, shape (count,)). Raises ManifestError if unknown."""
        given = getattr(self._examples, "labels", None)
        last = self._tensors[-1].cpu() if self._tensors is not None else given
        if not isinstance(last, Tensor) or last.dim() != 1 or last.is_floating_point():
            raise ManifestError(
                "the classes of this data are not known, so it cannot be partitioned by class",
                "create the swarm without skew, or have the task return a TensorDataset with labels last",
            )
        return last.long()

    def prefetch(self, indices: Tensor) -> None:
        """Start loading these examples, unless loading is instant or uses randomness."""
        if self.prefetches:
            self._prefetcher.prefetch(indices)

    def take(self, indices: Tensor) -> Any:
        """Return the examples at these indices as one batch."""
        if not self.prefetches:
            return self._fetch(indices)
        batch = self._prefetcher.take(indices)
        on_gpu = self._device.type == "cuda"
        return map_tensors(batch, lambda tensor: tensor.to(self._device, non_blocking=on_gpu))

    def _fetch(self, indices: Tensor) -> Any:
        """Build a batch where the data is stored, in pinned memory if it is bound for a GPU."""
        if self._tensors is not None:
            positions = indices.to(self.index_device)
            batch: Any = tuple(tensor.index_select(0, positions) for tensor in self._tensors)
        elif self._batch_at is not None:
            batch = self._batch_at(indices)
        else:
            batch = self._collate([self._example(index) for index in indices.tolist()])
        if self.prefetches and self._device.type == "cuda":
            batch = map_tensors(batch, lambda tensor: tensor.pin_memory())
        return batch

    def _example(self, index: int) -> Any:
        with user_code(f"example {index} of the data cannot be read", "fix or remove it"):
            return self._examples[index]


class _Prefetcher:
    """Loads batches in a background thread, one at a time, since datasets are rarely thread-safe.

    Nothing is prefetched if loading uses torch's generator: the draws would depend on timing.
    """

    def __init__(self, fetch: Callable[[Tensor], Any]) -> None:
        self._fetch = fetch
        self._is_random: bool | None = None
        self._lock = Lock()
        self._thread = ThreadPoolExecutor(1, "examples")  # starts on first use
        self._pending: deque[tuple[Tensor, Future[Any]]] = deque()

    def prefetch(self, indices: Tensor) -> None:
        """Queue a batch unless it is already queued. A full queue drops its oldest."""
        if self._is_random is not False or self._position_of(indices) is not None:
            return
        while len(self._pending) >= PREFETCH_MAX:
            self._pending.popleft()[1].cancel()
        self._pending.append((indices, self._thread.submit(self._guarded, indices)))

    def take(self, indices: Tensor) -> Any:
        """Return a prefetched batch, or load it now."""
        position = self._position_of(indices)
        if position is not None:
            for _ in range(position):  # queued earlier and no longer needed
                self._pending.popleft()[1].cancel()
            return self._pending.popleft()[1].result()
        if self._is_random is not None:
            return self._guarded(indices)
        before = torch.default_generator.get_state()
        batch = self._guarded(indices)
        self._is_random = not torch.equal(before, torch.default_generator.get_state())
        return batch

    def _position_of(self, indices: Tensor) -> int | None:
        positions = (at for at, (other, _) in enumerate(self._pending) if torch.equal(indices, other))
        return next(positions, None)

    def _guarded(self, indices: Tensor) -> Any:
        with self._lock:
            return self._fetch(indices)


def _groups(examples: Examples) -> Tensor | None:
    given = getattr(examples, "groups", None)
    if given is None:
        return None
    groups = (
        given if isinstance(given, Tensor) else torch.from_numpy(np.unique(given, return_inverse=True)[1])
    )
    if groups.shape != (len(examples),):
        raise ManifestError(
            f"`groups` of the data has {groups.numel()} entries for {len(examples)} examples",
            "provide one group per example, or rename the attribute",
        )
    return groups


def _data_budget_bytes(device: torch.device) -> float:
    if device.type == "cpu":
        return float("inf")
    return GPU_DATA_SHARE * free_bytes(device) if device.type == "cuda" else ON_DEVICE_BYTES_MAX


class Selection:
    """A subset of a dataset, in a fixed order.

    Attributes:
        balance: see `partition.balance_of`; None if classes are ignored.
        round: the round that the examples belong to.
        index_device, prefetches: see `BatchLoader`.
    """

    balance: float | None = None
    round = 0
    is_memorised = False

    def __init__(self, source: BatchLoader, indices: Tensor) -> None:
        self.source = source
        self.is_memorised = source.is_memorised
        self._indices = indices.to(source.index_device)
        self.index_device, self.prefetches = source.index_device, source.prefetches

    def __len__(self) -> int:
        return len(self._indices)

    def take(self, positions: Tensor | slice) -> Any:
        """Return the examples at these positions as one batch on the device."""
        return self.source.take(self._indices[positions])

    def prefetch(self, positions: Tensor) -> None:
        self.source.prefetch(self._indices[positions])

    @property
    def groups(self) -> Tensor | None:
        """Each example's group, if the dataset has groups."""
        groups = self.source.groups
        return None if groups is None else groups[self._indices.cpu()]

    def first(self, count: int) -> Selection:
        """Return the first `count` examples, or all if it is 0."""
        return Selection(self.source, self._indices[:count]) if count else self

    def on_skip(self, skip: int) -> None:
        """Hear of a `Train.skip`. Only data that is fetched ahead needs to know."""

    def set_round(self, round_: int) -> None:
        """Switch to a round's examples. Most selections never change."""

    def batch_order(self, batch_size: int, seed: int, slot: int) -> BatchOrder:
        """Return the order in which a member trains on these examples."""
        return BatchOrder(len(self), batch_size, seed, slot, self.index_device)

    def is_loaded(self, positions: Callable[[], Tensor]) -> bool:
        """Return whether taking these examples needs no download, and otherwise start it."""
        return True


class TrainingSelection(Selection):
    """A peer's training examples. They may change between rounds, but their number does not.

    part_of: returns any slot's indices in the `source`; None if they change.
    """

    def __init__(
        self,
        source: BatchLoader,
        partition: Partition | GroupedPartition,
        part_of: Callable[[int], Tensor] | None = None,
    ) -> None:
        super().__init__(source, partition.training(0))
        self.source, self.part_of = source, part_of
        self._partition = partition
        self.balance = partition.balance

    def set_round(self, round_: int) -> None:
        if round_ != self.round:
            self.round, self._indices = round_, self._partition.training(round_).to(self.index_device)


class _LateSelection(Selection):
    """Training examples of which the last `late` join in round 1. Until then, others come twice."""

    def __init__(self, source: BatchLoader, late: int) -> None:
        self._all = torch.arange(len(source))
        self._early = self._all % (len(source) - late)
        super().__init__(source, self._early)

    def set_round(self, round_: int) -> None:
        self.round, self._indices = round_, self._all if round_ else self._early


class Streamed(Dataset[Any], ABC):
    """Training data that no member has whole, so it divides and orders itself. See `data/batches/`."""

    @abstractmethod
    def _select(
        self,
        setup: Setup,
        end: float,
        device: torch.device,
        collate: Collate | None,
        notify: Callable[[str], None],
    ) -> Selection:
        """Return a member's examples. It will take `end` of them, or inf if that is not known."""


class Splits(NamedTuple):
    """A peer's disjoint splits. `alike` is the subset of `test` with the local class frequencies.

    `late` has the training examples that wait for round 1, if any do.
    """

    training: Selection
    validation: Selection
    test: Selection
    alike: Selection
    late: Selection | None = None


def split(
    task: Task, cfg: Any, device: torch.device, setup: Setup, notify: Callable[[str], None] = lambda _: None
) -> Splits:
    """Return a peer's splits. Raises ManifestError if the data is too small or cannot be indexed."""

    def shuffled(name: str) -> Selection:
        held = BatchLoader(load(task, cfg, name), device, task.collate)
        return Selection(held, permutation(len(held), name, setup.seed))

    examples = load(task, cfg, "train")
    if isinstance(examples, Streamed):
        whole = shuffled("test")
        end = setup.steps * getattr(cfg, "batch_size", 0) or math.inf
        own = examples._select(setup, end, device, task.collate, notify)
        return Splits(own, shuffled("validation"), whole, whole)
    train = BatchLoader(examples, device, task.collate)
    if late := getattr(examples, "late", 0):
        whole, waiting = shuffled("test"), Selection(train, torch.arange(len(train))[-late:])
        return Splits(_LateSelection(train, late), shuffled("validation"), whole, whole, waiting)
    test = BatchLoader(load(task, cfg, "test"), device, task.collate)
    labels = train.labels() if setup.by_class else None
    groups, holds_out = train.groups, task.validation is None

    def partition_of(slot: int) -> Partition | GroupedPartition:
        if groups is None:
            return Partition(len(train), setup, slot, labels, holds_out)
        return GroupedPartition(groups, setup, slot, labels, holds_out)

    def part_of(slot: int) -> Tensor:
        return (partition_of(slot) if (slot - setup.slot) % setup.parts else partition).training()

    partition = partition_of(setup.slot)
    everything = alike = permutation(len(test), "test", setup.seed)
    if labels is not None:
        alike = everything[match_frequencies(test.labels()[everything], labels[partition.training()])]
    validation = Selection(train, partition.validation) if holds_out else shuffled("validation")
    training = TrainingSelection(train, partition, part_of if setup.formation == "static" else None)
    return Splits(training, validation, Selection(test, everything), Selection(test, alike))


def load(task: Task, cfg: Any, split: str) -> Examples:
    """Return a task's dataset, shared by all engines in the process. Borrow the generators first.

    Raises:
        ManifestError: it is empty or not map-style.
    """
    reads_own = task.inspect is not None and getattr(cfg, "data", "") != SHARED
    return load_cached(task, cfg, split, folders.user_data() if reads_own else None)


@lru_cache(maxsize=8)
def load_cached(task: Task, cfg: Any, split: str, _own_files: object = None) -> Examples:
    """The cache behind `load`."""
    torch.default_generator.manual_seed(derive_seed(split))  # random data must be the same on every peer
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


class BatchOrder:
    """Reshuffles the examples every epoch and drops a final partial batch.

    All members follow the same shuffle, each from its own starting point, so together they see all examples
    about equally often. With a shuffle each, some would be seen many times and others never.

    Two epochs are cached so that prefetching can cross their boundary.
    """

    def __init__(
        self, count: int, batch_size: int, seed: int, slot: int, index_device: torch.device | None = None
    ) -> None:
        self._device = index_device
        self.batch_size = min(batch_size, count)
        self._count = count
        self._seed = seed
        self._start = start_of(slot, count)
        self._epochs: dict[int, Tensor] = {}

    @property
    def epoch_steps(self) -> int:
        return self._count // self.batch_size

    def positions(self, step: int) -> Tensor:
        """Return the positions of a step's examples."""
        return self.run(step * self.batch_size, self.batch_size)

    def run(self, first: int, count: int) -> Tensor:
        """Return the positions of the `count` examples that a member takes after its `first` ones."""
        length, parts = self.epoch_steps * self.batch_size, []
        while count > 0:
            epoch, at = divmod(first, length)
            parts.append(self._epoch(epoch)[at : min(at + count, length)])
            first, count = first + length - at, count - (length - at)
        return parts[0] if len(parts) == 1 else torch.cat(parts)

    def _epoch(self, epoch: int) -> Tensor:
        if epoch not in self._epochs:
            self._epochs = dict(list(self._epochs.items())[-1:])
            shuffled = permutation(self._count, "epoch", self._seed, 0, epoch)
            self._epochs[epoch] = shuffled.roll(-self._start).to(self._device)
        return self._epochs[epoch]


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
