"""Opens any of the swarm's training shards."""

from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache
from typing import Any, NamedTuple

import numpy as np

from p2ptrain.data.batches.mixture import MixedOrder
from p2ptrain.data.batches.order import ShardOrder
from p2ptrain.data.shards.dealing import Decode, Rows
from p2ptrain.data.storage import supply
from p2ptrain.data.storage.index import ShardIndex
from p2ptrain.trainer.seeds import permutation

HUB_SPARES = 2
"""Random shards of a hub data set to try as replacements, before those that any member may send."""


class Source(NamedTuple):
    """`read` returns a shard's unpacked bytes; by default, those that the founder cut."""

    shards: ShardIndex
    decode: Decode
    read: Callable[[int], bytes] | None = None


class ShardSet:
    """The swarm's training examples, numbered shard by shard. The first arguments are the first `Source`."""

    def __init__(
        self,
        index: ShardIndex,
        decode: Decode,
        read: Callable[[int], bytes] | None = None,
        others: Sequence[Source] = (),
    ) -> None:
        self._sources = [Source(index, decode, read), *others]
        counts = [np.array(one.shards.counts(), np.int64) for one in self._sources]
        self._firsts = np.cumsum([0, *map(len, counts)])
        self.counts = np.concatenate(counts)
        self.mix = max(one.shards.mix for one in self._sources)
        self.hubs = [one.shards.hub for one in self._sources if one.shards.hub]
        self._ends = np.cumsum(self.counts)
        self._opened = lru_cache(maxsize=1)(self.open)

    def __len__(self) -> int:
        return int(self._ends[-1])

    def __getitem__(self, index: int) -> Any:
        index = range(len(self))[index]
        shard = int(self._ends.searchsorted(index, "right"))
        return self._opened(shard)(index - int(self._ends[shard] - self.counts[shard]), 0)

    def order(self, seed: int, slot: int, *, is_divided: bool = False) -> MixedOrder:
        """Return a member's order. If members divide the data, it is that of slot 0 from a later start."""
        indices = [one.shards for one in self._sources]
        orders = [ShardOrder(one.counts(), seed, 0 if is_divided else slot, one.mix) for one in indices]
        return MixedOrder(orders, [one.weight for one in indices], slot if is_divided else 0)

    def read(self, shard: int) -> bytes:
        source, own = self._find(shard)
        if source.read is not None:
            return source.read(own)
        return supply.unpack(supply.read(source.shards.shards[own].reference))

    def open(self, shard: int) -> Rows:
        """Fetch and decode a shard. Any row may be asked for, so that it can replace a larger one.

        Raises:
            UnavailableError: it cannot be fetched now.
            ManifestError: it is invalid.
        """
        count = int(self.counts[shard])
        rows = self._find(shard)[0].decode(self.read(shard), count)
        return lambda row, epoch: rows(row % count, epoch)

    def spares(self, shard: int) -> Iterator[int]:
        """Yield replacements for a shard, from its own source."""
        source, own = self._find(shard)
        hub = source.shards.hub
        shuffled = permutation(len(source.shards.counts()), "spares", own).numpy()
        if hub is not None:
            shuffled = np.concatenate([shuffled[:HUB_SPARES], shuffled[np.isin(shuffled, hub.opening)]])
        return (int(one) for one in shuffled + shard - own if one != shard and self.counts[one])

    def _find(self, shard: int) -> tuple[Source, int]:
        """Return a shard's source, and its number there."""
        at = int(self._firsts.searchsorted(shard, "right")) - 1
        return self._sources[at], shard - int(self._firsts[at])
