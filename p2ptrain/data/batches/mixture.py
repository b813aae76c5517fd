"""Takes examples from several sources in turn, each as often as its weight says."""

from collections.abc import Sequence
from functools import lru_cache
from itertools import chain, zip_longest

import numpy as np

from p2ptrain.data.batches.order import Numbers, Place, ShardOrder
from p2ptrain.trainer.seeds import start_of


class Turns:
    """A repeating pattern in which each source has `weight` turns, evenly spread."""

    def __init__(self, weights: Sequence[int]) -> None:
        self._sources, self._turns = _pattern(tuple(weights))

    def source(self, position: int) -> int:
        return int(self._sources[position % len(self._sources)])

    def before(self, source: int, position: int) -> int:
        """Count a source's turns before a position."""
        periods, rest = divmod(position, len(self._sources))
        turns = self._turns[source]
        return periods * len(turns) + int(turns.searchsorted(rest))

    def lasts(self, examples: Sequence[int]) -> int:
        """Return the positions that sources with so many examples fill before one of them repeats."""
        return min(
            count // len(turns) * len(self._sources) + int(turns[count % len(turns)])
            for count, turns in zip(examples, self._turns, strict=True)
        )


@lru_cache(maxsize=2)
def _pattern(weights: tuple[int, ...]) -> tuple[Numbers, list[Numbers]]:
    """Return the source of each position, and the positions of each source (the method of Sainte-Laguë)."""
    due = np.concatenate([(np.arange(weight) + 0.5) / weight for weight in weights])
    sources = np.repeat(np.arange(len(weights)), weights)[due.argsort(kind="stable")]
    return sources, [np.flatnonzero(sources == at) for at in range(len(weights))]


class MixedOrder:
    """Like `ShardOrder`. Each source keeps its own order, and the shards are numbered source by source.

    A pass ends with the first source that is used up. In the next, the others go on with unread examples.
    """

    def __init__(self, orders: Sequence[ShardOrder], weights: Sequence[int], slot: int) -> None:
        self._orders = orders
        self._turns = Turns(weights)
        self._firsts: list[int] = np.cumsum([0, *(one.shard_count for one in orders)]).tolist()
        self.total = self._turns.lasts([one.total for one in orders])
        self._start = start_of(slot, self.total)

    def place(self, position: int) -> Place:
        source = self._turns.source(self._start + position)
        place = self._orders[source].place(self._turns.before(source, self._start + position))
        return place._replace(shard=self._firsts[source] + place.shard)

    def shards(self, first: int, last: int, ahead: int) -> list[int]:
        found = []
        for source, order in enumerate(self._orders):
            begin = self._turns.before(source, self._start + first)
            end = self._turns.before(source, self._start + last + 1)
            found.append([self._firsts[source] + one for one in order.shards(begin, end - 1, ahead)])
        return [one for one in chain.from_iterable(zip_longest(*found)) if one is not None]

    def before(self, shard: int, count: int) -> list[int]:
        source = int(np.searchsorted(self._firsts, shard, "right")) - 1
        first = self._firsts[source]
        return [first + one for one in self._orders[source].before(shard - first, count)]
