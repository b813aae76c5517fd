"""Keeps the next hour's shards on disk, so that training outlasts a failure of the hub."""

import time
from collections.abc import Callable
from contextlib import suppress
from threading import Thread

from p2ptrain.data.batches.mixture import MixedOrder
from p2ptrain.data.batches.order import ShardOrder
from p2ptrain.protocol.errors import ConfigError, ManifestError
from p2ptrain.protocol.types import Seconds

AHEAD_S: Seconds = 3600.0

EVERY_S: Seconds = 10.0

APART_S: Seconds = 1.0
"""Between two shards. That is 20 times what an RTX 4090 needs, and leaves the line to the rounds."""


class ReadAhead:
    """`fetch` brings a shard into the cache, which has room for `shards_max` of these.

    skip: see `Train`. A jump is no speed, and does not bring the end nearer.
    """

    def __init__(
        self, order: ShardOrder | MixedOrder, fetch: Callable[[int], object], shards_max: int, end: float
    ) -> None:
        self._order = order
        self._fetch = fetch
        self._shards_max = shards_max
        self._end = end
        self._first: tuple[Seconds, int] | None = None
        self._position = 0
        self.skip = 0
        self._fetched: set[int] = set()

    def move_to(self, position: int, now: Seconds) -> None:
        position -= self.skip
        # A trainer looks at position 0 before it reads its checkpoint, and that jump is no speed.
        if self._first is None and position > 0:
            self._first = now, position
        self._position = position

    def missing(self, now: Seconds) -> list[int]:
        """Return the shards to fetch, in the order of need."""
        if self._first is None:
            return []
        since, first = self._first
        position = self._position
        examples = AHEAD_S * (position - first) / max(now - since, EVERY_S)
        last = min(position + min(examples, self._order.total), self._end)
        wanted = self._order.shards(position + self.skip, int(last) + self.skip, 0)[: self._shards_max]
        self._fetched.intersection_update(wanted)
        return [shard for shard in wanted if shard not in self._fetched]

    def fetch(self, shard: int) -> None:
        """Raises ConfigError if the shard is unavailable."""
        with suppress(ManifestError):  # the stream replaces an invalid one
            self._fetch(shard)
        self._fetched.add(shard)

    def start(self) -> None:
        Thread(target=self._run, name="ahead", daemon=True).start()

    def _run(self) -> None:
        while True:
            time.sleep(EVERY_S)
            with suppress(ConfigError):  # the daemon lets the waits for the hub grow
                for shard in self.missing(time.monotonic()):
                    self.fetch(shard)
                    time.sleep(APART_S)
