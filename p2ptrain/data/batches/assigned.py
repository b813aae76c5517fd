"""Finds another member's examples in the shards, for a spot check."""

import time
from collections.abc import Sequence
from concurrent.futures import Future
from contextlib import suppress
from threading import Thread
from typing import Any

import torch

from p2ptrain.data.batches.order import Place
from p2ptrain.data.batches.shard_set import ShardSet
from p2ptrain.data.shards.dealing import Rows
from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.protocol.types import Seconds
from p2ptrain.trainer.data.assigned import Found, Wanted
from p2ptrain.trainer.data.loader import BatchLoader, Collate
from p2ptrain.trainer.process import shard_link


class AssignedShards:
    """The swarm's shards, which a thread fetches. None is replaced by another."""

    def __init__(
        self,
        data: ShardSet,
        seed: int,
        device: torch.device,
        collate: Collate | None,
        *,
        is_divided: bool = False,
    ) -> None:
        self._is_divided = is_divided
        self._data = data
        self._seed = seed
        self._device = device
        self._collate = collate
        self._loading: tuple[list[int], Future[tuple[dict[int, Rows], Seconds]]] | None = None

    def find(self, wanted: Sequence[Wanted]) -> Found | None:
        places = list(map(self._place, wanted))
        shards = sorted({place.shard for place in places})
        if self._loading is None or (self._loading[0] != shards and self._loading[1].done()):
            self._loading = shards, self._start(shards)
        if not self._loading[1].done() or self._loading[0] != shards:
            return None
        loaded = self._loading[1]
        self._loading = None
        rows, seconds = loaded.result()
        return Found([self._select(rows.get(place.shard), place) for place in places], seconds)

    def _place(self, one: Wanted) -> Place:
        slot = 0 if self._is_divided else one.slot  # members that jump name positions in the swarm's order
        return self._data.order(self._seed, slot).place(one.position)

    def _select(self, rows: Rows | None, place: Place) -> Any:
        if rows is None:
            return None
        loader = BatchLoader([rows(place.row, place.epoch)], self._device, self._collate)
        return loader.take(torch.zeros(1, dtype=torch.int64))

    def _start(self, shards: list[int]) -> Future[tuple[dict[int, Rows], Seconds]]:
        """Open shards one by one. Without a daemon nothing is downloaded, and a simulation stays exact."""
        loaded: Future[tuple[dict[int, Rows], Seconds]] = Future()

        def load() -> None:
            rows = {}
            started = time.monotonic()
            try:
                for shard in shards:
                    with suppress(P2PTrainError):
                        rows[shard] = self._data.open(shard)
            finally:
                loaded.set_result((rows, time.monotonic() - started if shard_link.daemon else 0.0))

        if shard_link.daemon is None:
            load()
        else:
            Thread(target=load, name="spot check", daemon=True).start()
        return loaded
