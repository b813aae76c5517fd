"""Which examples a member trains on: a function of the swarm's seed, the member's slot and its step.

Each epoch shuffles the shards, and the examples within each shard. All members follow that one order, each
from its own starting point. Members with slots below 2^k therefore share no example until one of them has
trained on 1 / 2^k of the data.
"""

from collections.abc import Sequence
from functools import lru_cache
from itertools import chain, count, islice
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

    `counts` holds the number of examples in each shard; at least one must have some.
    """

    def __init__(self, counts: Sequence[int], seed: int, slot: int) -> None:
        self._counts, self._seed = np.asarray(counts, np.int64), seed
        self.total = int(self._counts.sum())
        self._start = start_of(slot, self.total)
        self._epoch = lru_cache(maxsize=2)(self._shuffled_shards)
        self._rows = lru_cache(maxsize=8)(self._shuffled_rows)

    def place(self, position: int) -> Place:
        epoch, turn, offset = self._find(position)
        shard = int(self._epoch(epoch)[0][turn])
        return Place(shard, int(self._rows(shard, epoch)[offset]), epoch)

    def shards(self, first: int, last: int, ahead: int) -> list[int]:
        """Return the shards of the positions from `first` to `last`, and `ahead` more, in order of need."""
        epoch, turn, offset = self._find(first)
        later = (self._epoch(one)[0] for one in count(epoch + 1))
        following = map(int, chain(self._epoch(epoch)[0][turn:], chain.from_iterable(later)))
        needed, left = [], last - first + 1 + offset
        while left > 0:
            needed.append(next(following))
            left -= int(self._counts[needed[-1]])
        return list(dict.fromkeys([*needed, *islice(following, ahead)]))

    def _find(self, position: int) -> tuple[int, int, int]:
        """Return the epoch, the number of shards before the position's, and its offset in that shard."""
        epoch, at = divmod(self._start + position, self.total)
        starts = self._epoch(epoch)[1]
        turn = int(starts.searchsorted(at, "right")) - 1
        return epoch, turn, at - int(starts[turn])

    def _shuffled_shards(self, epoch: int) -> tuple[Numbers, Numbers]:
        shards = permutation(len(self._counts), "shards", self._seed, epoch).numpy()
        shards = shards[self._counts[shards] > 0]
        return shards, np.cumsum(self._counts[shards]) - self._counts[shards]

    def _shuffled_rows(self, shard: int, epoch: int) -> Numbers:
        rows: Numbers = permutation(int(self._counts[shard]), "rows", self._seed, epoch, shard).numpy()
        return rows
