"""Finds the examples that another member was assigned, without disturbing this member's own."""

import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import suppress
from threading import Thread
from typing import Any, NamedTuple, Protocol

import torch
from torch import Tensor

from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.protocol.types import Seconds
from p2ptrain.trainer.data.loader import (
    BatchLoader,
    BatchOrder,
    Collate,
    Selection,
    StreamSelection,
    TrainingSelection,
)
from p2ptrain.trainer.shards import supply
from p2ptrain.trainer.shards.order import Place, ShardOrder
from p2ptrain.trainer.shards.stream import Rows, ShardedData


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


def assigned_data(examples: Selection, seed: int, batch_size: int) -> AssignedData | None:
    """Return the way from this member's training examples to the others', if there is one."""
    if isinstance(examples, StreamSelection):
        return AssignedShards(examples.data, seed, examples.device, examples.collate)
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


class AssignedShards:
    """The swarm's shards, which a thread fetches. None is replaced by another."""

    def __init__(self, data: ShardedData, seed: int, device: torch.device, collate: Collate | None) -> None:
        self._data, self._seed, self._device, self._collate = data, seed, device, collate
        self._loading: tuple[list[int], Future[tuple[dict[int, Rows], Seconds]]] | None = None

    def find(self, wanted: Sequence[Wanted]) -> Found | None:
        places = list(map(self._place, wanted))
        shards = sorted({place.shard for place in places})
        if self._loading is None or (self._loading[0] != shards and self._loading[1].done()):
            self._loading = shards, self._start(shards)
        if not self._loading[1].done() or self._loading[0] != shards:
            return None
        loaded, self._loading = self._loading[1], None
        rows, seconds = loaded.result()
        return Found([self._select(rows.get(place.shard), place) for place in places], seconds)

    def _place(self, one: Wanted) -> Place:
        return ShardOrder(self._data.counts.tolist(), self._seed, one.slot, self._data.mix).place(
            one.position
        )

    def _select(self, rows: Rows | None, place: Place) -> Any:
        if rows is None:
            return None
        loader = BatchLoader([rows(place.row, place.epoch)], self._device, self._collate)
        return loader.take(torch.zeros(1, dtype=torch.int64))

    def _start(self, shards: list[int]) -> "Future[tuple[dict[int, Rows], Seconds]]":
        """Open shards one by one. Without a daemon nothing is downloaded, and a simulation stays exact."""
        loaded: Future[tuple[dict[int, Rows], Seconds]] = Future()

        def load() -> None:
            rows, started = {}, time.monotonic()
            try:
                for shard in shards:
                    with suppress(P2PTrainError):
                        rows[shard] = self._data.open(shard)
            finally:
                loaded.set_result((rows, time.monotonic() - started if supply.daemon else 0.0))

        if supply.daemon is None:
            load()
        else:
            Thread(target=load, name="spot check", daemon=True).start()
        return loaded
