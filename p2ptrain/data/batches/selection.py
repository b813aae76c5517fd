"""Gives the trainer batches from a stream."""

from collections.abc import Callable
from copy import copy
from typing import Any

import torch
from torch import Tensor

from p2ptrain.data.batches.assigned import AssignedShards
from p2ptrain.data.batches.stream import ShardStream
from p2ptrain.trainer.data.assigned import StreamedSelection
from p2ptrain.trainer.data.loader import BatchLoader, BatchOrder, Collate


class StreamSelection(StreamedSelection):
    """A member's training examples from the swarm's shards. No index lists them: there may be billions."""

    def __init__(self, stream: ShardStream, device: torch.device, collate: Collate | None) -> None:
        super().__init__(BatchLoader(stream, device, collate), torch.arange(0))
        self._stream = stream
        self._position = 0
        self._count = 0
        self.data = stream.data
        self.device = device
        self.collate = collate

    def __len__(self) -> int:
        return self._count or len(self._stream)

    def first(self, count: int) -> StreamSelection:
        """Return the next `count` examples, to evaluate on."""
        some = copy(self)
        some._count = min(count, len(self))
        return some

    def take(self, positions: Tensor | slice) -> Any:
        """A slice counts from the last batch, so that looking at a few examples fetches nothing new."""
        if isinstance(positions, slice):
            positions = torch.tensor(range(len(self))[positions]) + self._position
        else:
            self._position = int(positions[0])
        self._stream.move_to(int(positions[0]), int(positions[-1]), None)
        return self.source.take(positions)

    def prefetch(self, positions: Tensor) -> None:
        if len(positions) and self._stream.holds(int(positions[0]), int(positions[-1])):
            self.source.prefetch(positions)

    def on_skip(self, skip: int) -> None:
        self._stream.on_skip(skip)

    def batch_order(self, batch_size: int, seed: int, slot: int) -> BatchOrder:
        return _StreamOrder(len(self), batch_size, seed, slot)

    def is_loaded(self, positions: Callable[[], Tensor]) -> bool:
        self._position, last = positions()[[0, -1]].tolist()
        return self._stream.move_to(self._position, last, 0.0)

    def _assigned(self, seed: int) -> AssignedShards:
        return AssignedShards(self.data, seed, self.device, self.collate, is_divided=self._stream.is_divided)


class _StreamOrder(BatchOrder):
    """Takes a stream's positions in turn. The stream does the shuffling."""

    def run(self, first: int, count: int) -> Tensor:
        return torch.arange(first, first + count)
