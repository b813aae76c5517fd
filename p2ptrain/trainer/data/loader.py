"""Loads a task's datasets and serves a peer's splits as batches on the device.

Splits depend only on the manifest's seed and the peer's slot, and batches also on the step number, so a run
can resume exactly without saving any loader state.
"""

from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from threading import Lock
from typing import Any, Protocol

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import IterableDataset, TensorDataset, default_collate

from p2ptrain.protocol.errors import ManifestError
from p2ptrain.protocol.limits import GIB
from p2ptrain.trainer.task_errors import own_code
from p2ptrain.trainer.training.micro_batches import free_bytes
from p2ptrain.trainer.training.precision import over_tensors

ROOM_SHARE = 0.25
"""Data is kept on the GPU if it needs at most this share of the free memory (guess)."""

ON_DEVICE_BYTES_MAX = GIB
"""The limit if free memory is unknown (guess)."""

EXPECTED_MAX = 64
"""The most batches or micro-batches prefetched at a time."""


class Examples(Protocol):
    """A map-style dataset. Any randomness must come from torch's global generator.

    Optional extras: `batch_at(indices)` returns a whole batch; `labels` holds every example's class (int64,
    shape (count,)); `groups` holds a group number or name per example (see `GroupedPartition`).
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


class Source:
    """Loads examples as batches on the device. The data stays there if it fits, or else is prefetched.

    Attributes:
        index_device: keeping indices on this device avoids a synchronisation.
        prefetches: whether `prefetch` has any effect.
        groups: each example's group (int64, shape (count,)), or None.

    Raises:
        ManifestError: the dataset's `groups` has the wrong length.
    """

    def __init__(
        self, examples: Examples, device: torch.device, collate: Callable[[list[Any]], Any] | None = None
    ) -> None:
        self._examples = examples
        self._device = device
        self._collate = collate or default_collate
        self.groups = _groups(examples)
        self._batch_at = getattr(examples, "batch_at", None) if collate is None else None
        self._tensors = tensors_of(examples) if collate is None else None
        if self._tensors and sum(tensor.nbytes for tensor in self._tensors) <= _room_bytes(device):
            self._tensors = tuple(tensor.to(device) for tensor in self._tensors)
        self.index_device = torch.device("cpu") if self._tensors is None else self._tensors[0].device
        self._prefetcher = _Ahead(self._fetch)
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
        return over_tensors(batch, lambda tensor: tensor.to(self._device, non_blocking=on_gpu))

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
            batch = over_tensors(batch, lambda tensor: tensor.pin_memory())
        return batch

    def _example(self, index: int) -> Any:
        with own_code(f"example {index} of the data cannot be read", "fix or remove it"):
            return self._examples[index]


class _Ahead:
    """Loads batches in a background thread, one at a time, since datasets are rarely thread-safe.

    Nothing is prefetched if loading uses torch's generator: the draws would depend on timing.
    """

    def __init__(self, fetch: Callable[[Tensor], Any]) -> None:
        self._fetch = fetch
        self._is_random: bool | None = None
        self._lock = Lock()
        self._thread: ThreadPoolExecutor | None = None
        self._pending: deque[tuple[Tensor, Future[Any]]] = deque()

    def prefetch(self, indices: Tensor) -> None:
        """Queue a batch unless it is already queued. A full queue drops its oldest."""
        if self._is_random is not False or self._position_of(indices) is not None:
            return
        while len(self._pending) >= EXPECTED_MAX:
            self._pending.popleft()[1].cancel()
        if self._thread is None:
            self._thread = ThreadPoolExecutor(1, "examples")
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


def _room_bytes(device: torch.device) -> float:
    if device.type == "cpu":
        return float("inf")
    return ROOM_SHARE * free_bytes(device) if device.type == "cuda" else ON_DEVICE_BYTES_MAX
