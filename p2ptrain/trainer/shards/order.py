"""Which examples a member trains on: a function of the swarm's seed, the member's slot and its step.

Each epoch shuffles the shards, and then the examples within each group of a few shards. All members follow
that one order, each from its own starting point. Members with slots below 2^k therefore share no example
until one of them has trained on 1 / 2^k of the data.
"""

from collections.abc import Sequence
from functools import lru_cache
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from p2ptrain.trainer.seeds import permutation, start_of

Numbers = npt.NDArray[np.int64]


class Place(NamedTuple):
    """An example's shard, its row there, and the pass over the data in which it is used."""

    shard: int
    row: int
    epoch: int


class ShardOrder:
    """One member's endless sequence of examples. Step s takes the positions from s × batch size on.

    `counts` holds the number of examples in each shard; at least one must have some. `mix` shards form a
    group.
    """

    def __init__(self, counts: Sequence[int], seed: int, slot: int, mix: int = 1) -> None:
        self._counts, self._seed, self._mix = np.asarray(counts, np.int64), seed, mix
        self.total = int(self._counts.sum())
        self._start = start_of(slot, self.total)
        self._epoch = lru_cache(maxsize=2)(self._shuffled_shards)
        self._group = lru_cache(maxsize=8)(self._shuffled_group)

    def place(self, position: int) -> Place:
        epoch, group, offset = self._find(position)
        shards, starts = self._epoch(epoch)
        at = int(starts[group * self._mix] + self._group(epoch, group)[offset])
        turn = int(starts.searchsorted(at, "right")) - 1
        return Place(int(shards[turn]), at - int(starts[turn]), epoch)

    def shards(self, first: int, last: int, ahead: int) -> list[int]:
        """Return the shards of the positions from `first` to `last`, and of `ahead` more groups, in order."""
        found: list[int] = []
        while first <= last or (ahead := ahead - 1) >= 0:
            epoch, group, offset = self._find(first)
            shards = self._epoch(epoch)[0][group * self._mix : (group + 1) * self._mix]
            found += shards.tolist()
            first += int(self._counts[shards].sum()) - offset
        return list(dict.fromkeys(found))

    def _find(self, position: int) -> tuple[int, int, int]:
        """Return a position's epoch, its group in that epoch, and its offset in that group."""
        epoch, at = divmod(self._start + position, self.total)
        starts = self._epoch(epoch)[1]
        group = (int(starts.searchsorted(at, "right")) - 1) // self._mix
        return epoch, group, at - int(starts[group * self._mix])

    def _shuffled_shards(self, epoch: int) -> tuple[Numbers, Numbers]:
        """Return the shards in order, and the number of examples before each."""
        shards = permutation(len(self._counts), "shards", self._seed, epoch).numpy()
        shards = shards[self._counts[shards] > 0]
        return shards, np.cumsum(self._counts[shards]) - self._counts[shards]

    def _shuffled_group(self, epoch: int, group: int) -> Numbers:
        shards = self._epoch(epoch)[0][group * self._mix : (group + 1) * self._mix]
        rows: Numbers = permutation(int(self._counts[shards].sum()), "rows", self._seed, epoch, group).numpy()
        return rows
