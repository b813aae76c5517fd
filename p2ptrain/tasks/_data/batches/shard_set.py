"""Opens any of the swarm's training shards."""

from collections.abc import Callable, Iterator
from functools import lru_cache
from typing import Any

import numpy as np

from p2ptrain.tasks._data.shards import Decode, Rows
from p2ptrain.tasks._data.storage import supply
from p2ptrain.tasks._data.storage.index import ShardIndex
from p2ptrain.trainer.seeds import permutation

HUB_SPARES = 2
"""Random shards of a hub data set to try as replacements, before those that any member may send."""


class ShardSet:
    """The swarm's training examples, numbered shard by shard.

    `read` returns a shard's unpacked bytes; by default, those that the founder cut.
    """

    def __init__(self, index: ShardIndex, decode: Decode, read: Callable[[int], bytes] | None = None) -> None:
        self._index = index
        self._decode = decode
        self._read = read or (lambda shard: supply.unpack(supply.read(index.shards[shard].reference)))
        self.counts = np.array(index.counts(), np.int64)
        self.mix = index.mix
        self._ends = np.cumsum(self.counts)
        self._opened = lru_cache(maxsize=1)(self.open)

    def __len__(self) -> int:
        return int(self._ends[-1])

    def __getitem__(self, index: int) -> Any:
        index = range(len(self))[index]
        shard = int(self._ends.searchsorted(index, "right"))
        return self._opened(shard)(index - int(self._ends[shard] - self.counts[shard]), 0)

    def open(self, shard: int) -> Rows:
        """Fetch and decode a shard. Any row may be asked for, so that it can replace a larger one.

        Raises:
            UnavailableError: it cannot be fetched now.
            ManifestError: it is invalid.
        """
        count = int(self.counts[shard])
        rows = self._decode(self._read(shard), count)
        return lambda row, epoch: rows(row % count, epoch)

    def spares(self, shard: int) -> Iterator[int]:
        """Yield replacements for a shard."""
        hub = self._index.hub
        shuffled = permutation(len(self.counts), "spares", shard).numpy()
        if hub is not None:
            shuffled = np.concatenate([shuffled[:HUB_SPARES], shuffled[np.isin(shuffled, hub.opening)]])
        return (int(one) for one in shuffled if one != shard and self.counts[one])
