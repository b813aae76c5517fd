"""Finds the examples that another member was assigned, without disturbing this member's own."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, Protocol

from torch import Tensor

from p2ptrain.protocol.types import Seconds
from p2ptrain.trainer.data.loader import (
    BatchLoader,
    BatchOrder,
    Selection,
    TrainingSelection,
)


class Wanted(NamedTuple):
    """The example at a `position` of a slot's order."""

    slot: int
    position: int


class Found(NamedTuple):
    """A batch of one example for each that was wanted, or None if it cannot be had, and the download time."""

    batches: list[Any]
    seconds: Seconds = 0.0


class AssignedData(Protocol):
    def find(self, wanted: Sequence[Wanted]) -> Found | None:
        """Return None while downloads are running. Ask again for the same examples."""


class StreamedSelection(Selection, ABC):
    @abstractmethod
    def _assigned(self, seed: int) -> AssignedData:
        """Streamed data orders itself, so only it can find another member's examples."""


def assigned_data(examples: Selection, seed: int, batch_size: int) -> AssignedData | None:
    """Return the way from this member's training examples to the others', if there is one."""
    if isinstance(examples, StreamedSelection):
        return examples._assigned(seed)
    if isinstance(examples, TrainingSelection) and examples.part_of is not None:
        return AssignedParts(examples.source, examples.part_of, seed, batch_size)
    return None


class AssignedParts:
    """Data that every member has. `part` returns the indices that a slot trains on."""

    def __init__(
        self, source: BatchLoader, part: Callable[[int], Tensor], seed: int, batch_size: int
    ) -> None:
        self._source, self._part, self._seed, self._batch_size = source, part, seed, batch_size

    def find(self, wanted: Sequence[Wanted]) -> Found:
        parts = {slot: self._part(slot) for slot in dict.fromkeys(one.slot for one in wanted)}
        return Found([self._select(parts[one.slot], one) for one in wanted])

    def _select(self, part: Tensor, one: Wanted) -> Any:
        order = BatchOrder(len(part), self._batch_size, self._seed, one.slot)
        return self._source.take(part[order.run(one.position, 1)])
