"""Which examples a member trains on: a function of the swarm's seed, the member's slot and its step.

The shards are shuffled once, and each epoch shuffles the examples within each group of a few shards. All
members follow that one order, each from its own starting point. Members with slots below 2^k therefore share
no example until one of them has trained on 1 / 2^k of the data. After that they stay evenly spaced, so no
shard returns before the swarm has seen the others.

That holds for members of equal speed. Under `diloco`, they also jump over what others have read: see
`strategies/diloco/history/reading.py`.
"""

from collections.abc import Sequence
from functools import lru_cache
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from p2ptrain.trainer.seeds import permutation, start_of

Numbers = npt.NDArray[np.int64]

CUTS = 4
"""Members' cuts differ for this many epochs. Text that returns in the same windows is learnt by heart."""


class Place(NamedTuple):
    """An example's shard, its row there, and its epoch, which says where text is cut into windows."""

    shard: int
    row: int
    epoch: int


class ShardOrder:
    """One member's endless sequence of examples. Step s takes the positions from s × batch size on.

    `counts` holds the number of examples in each shard; at least one must have some. `mix` shards form a
    group.
    """

    def __init__(self, counts: Sequence[int], seed: int, slot: int, mix: int = 1) -> None:
        self._counts = np.asarray(counts, np.int64)
        self._seed = seed
        self._mix = mix
        self.total = int(self._counts.sum())
        self.shard_count = len(counts)
        self._start = start_of(slot, self.total)
        self._first_epoch = CUTS * slot
        shards: Numbers = permutation(len(counts), "shards", seed, 0).numpy()
        self._shards = shards[self._counts[shards] > 0]
        self._starts = np.cumsum(self._counts[self._shards]) - self._counts[self._shards]
        self._group = lru_cache(maxsize=8)(self._shuffled_group)

    def place(self, position: int) -> Place:
        epoch, group, offset = self._find(position)
        shards = self._shards
        starts = self._starts
        at = int(starts[group * self._mix] + self._group(epoch, group)[offset])
        turn = int(starts.searchsorted(at, "right")) - 1
        return Place(int(shards[turn]), at - int(starts[turn]), self._first_epoch + epoch)

    def shards(self, first: int, last: int, ahead: int) -> list[int]:
        """Return the shards of the positions from `first` to `last`, and of `ahead` more groups, in order."""
        found: list[int] = []
        while first <= last or (ahead := ahead - 1) >= 0:
            _, group, offset = self._find(first)
            shards = self._shards[group * self._mix : (group + 1) * self._mix]
            found += shards.tolist()
            first += int(self._counts[shards].sum()) - offset
        return list(dict.fromkeys(found))

    def before(self, shard: int, count: int) -> list[int]:
        """Return the shards that come just before one, the latest first."""
        turn = int(np.flatnonzero(self._shards == shard)[0])
        earlier: list[int] = self._shards[turn - 1 - np.arange(min(count, len(self._shards) - 1))].tolist()
        return earlier

    def _find(self, position: int) -> tuple[int, int, int]:
        """Return a position's epoch, its group in that epoch, and its offset in that group."""
        epoch, at = divmod(self._start + position, self.total)
        starts = self._starts
        group = (int(starts.searchsorted(at, "right")) - 1) // self._mix
        return epoch, group, at - int(starts[group * self._mix])

    def _shuffled_group(self, epoch: int, group: int) -> Numbers:
        shards = self._shards[group * self._mix : (group + 1) * self._mix]
        rows: Numbers = permutation(int(self._counts[shards].sum()), "rows", self._seed, epoch, group).numpy()
        return rows
