"""Bytes a second to and from each peer, over the last seconds.

How many bytes went to and came from each peer.

Bounds on how many bytes of weights a second leave and enter this computer.
"""

import asyncio
from collections import OrderedDict, deque
from collections.abc import Awaitable, Callable, Iterable
from typing import Literal

from msgspec import Struct

from p2ptrain.protocol import limits
from p2ptrain.protocol.types import PeerId, Seconds

BYTES_PER_MBIT = 125_000

BURST_S: Seconds = 0.1
"""What may be made up for after a pause (guess): too short to be felt by others on the line."""

PIECE_S: Seconds = 0.05
"""A capped sender writes so much at once (guess): the line stays even, and every reader hears in time."""

PIECE_BYTES_MIN = 16 * limits.KIB
"""One TLS record."""


def _loop_time() -> Seconds:
    return asyncio.get_running_loop().time()


class Cap:
    """A token bucket on bytes that all transfers in one direction share.

    Who moves bytes when the bucket is empty goes into debt and waits until it is paid. So one piece may
    be larger than the bucket, those who wait are served in order, and the rate holds in the long run.

    Args:
        bytes_per_s: 0 for no bound.
        clock: monotonic, in seconds; the event loop's by default.
        sleep: waits so many seconds.

    is_shut: nothing may move now, whatever has begun.
    """

    def __init__(
        self,
        bytes_per_s: float = 0.0,
        clock: Callable[[], Seconds] = _loop_time,
        sleep: Callable[[Seconds], Awaitable[object]] = asyncio.sleep,
    ) -> None:
        self.bytes_per_s = bytes_per_s
        self.is_shut = False
        self._clock = clock
        self._sleep = sleep
        self._paid_at: Seconds = float("-inf")

    def owe(self, count: int, now: Seconds) -> Seconds:
        """Count bytes, and return how long to wait for them."""
        if not self.bytes_per_s:
            return 0.0
        self._paid_at = max(self._paid_at, now - BURST_S) + count / self.bytes_per_s
        return max(0.0, self._paid_at - now)

    async def pay(self, count: int) -> None:
        """Count bytes, and wait until the bound allows them.

        Raises:
            ConnectionError: it is shut.
        """
        if self.is_shut:
            raise ConnectionError("the owner lets no weights travel now")
        if self.bytes_per_s and (wait_s := self.owe(count, self._clock())):
            await self._sleep(wait_s)

    def piece_bytes(self, most: int) -> int:
        """Return how much to move at once, at most `most`."""
        if not self.bytes_per_s:
            return most
        return min(most, max(PIECE_BYTES_MIN, int(self.bytes_per_s * PIECE_S)))

    def streams(self, most: int, stream_bytes_per_s: float) -> int:
        """Return how many transfers at once leave each of them that rate: from 1 to `most`."""
        if not self.bytes_per_s:
            return most
        return min(most, max(1, int(self.bytes_per_s / stream_bytes_per_s)))


class Bandwidth:
    """The owner's bounds on weights, one for each direction; messages are small and never wait.

    Args:
        up_mbit: 10^6 bit/s of payload, 2 % less than the line carries; 0 for no bound.
        down_mbit: the same, for what comes in.
    """

    def __init__(self, up_mbit: float = 0.0, down_mbit: float = 0.0) -> None:
        self.up = Cap(up_mbit * BYTES_PER_MBIT)
        self.down = Cap(down_mbit * BYTES_PER_MBIT)


Kind = Literal["messages_up", "messages_down", "blobs_up", "blobs_down", "dropped"]


class Traffic(Struct):
    """Bytes of payload since the start, without the 2 % that HTTP, TLS and TCP add.

    dropped: frames that were too old to be sent when a slow peer was ready for more.
    """

    messages_up: int = 0
    messages_down: int = 0
    blobs_up: int = 0
    blobs_down: int = 0
    dropped: int = 0

    @property
    def up(self) -> int:
        """Bytes that left."""
        return self.messages_up + self.blobs_up

    @property
    def down(self) -> int:
        """Bytes that came."""
        return self.messages_down + self.blobs_down


class TrafficBook:
    """Counts per peer, for the peers met last, and in all."""

    def __init__(self) -> None:
        self.total = Traffic()
        self._peers: OrderedDict[PeerId, Traffic] = OrderedDict()

    def of(self, peer: PeerId) -> Traffic:
        """Return the counts of one peer."""
        return self._peers.get(peer, Traffic())

    def peers(self) -> Iterable[tuple[PeerId, Traffic]]:
        """Return the counts of all that are known."""
        return self._peers.items()

    def add(self, kind: Kind, peer: PeerId, count: int) -> None:
        """Count bytes, or frames that were dropped."""
        one, total = self._peers.get(peer), self.total
        if one is None:
            one = self._peers[peer] = Traffic()
            if len(self._peers) > limits.PEERS_MAX:
                self._peers.popitem(last=False)
        else:
            self._peers.move_to_end(peer)
        setattr(one, kind, getattr(one, kind) + count)
        setattr(total, kind, getattr(total, kind) + count)


SPAN_S: Seconds = 5.0
"""So far back it is looked, or to the last look before (guess)."""

APART_S: Seconds = 0.5
"""Several front ends may watch: no look is needed so soon after another."""

NOTHING = 0, 0


class Rates:
    """Looks at a transport's counts once in a while."""

    def __init__(self, book: TrafficBook) -> None:
        self._book = book
        self._looks: deque[tuple[Seconds, dict[PeerId, tuple[int, int]]]] = deque()

    def look(self, at: Seconds) -> None:
        """Remember how much there is now."""
        if self._looks and at - self._looks[-1][0] < APART_S:
            return
        self._looks.append((at, {peer: (one.up, one.down) for peer, one in self._book.peers()}))
        while len(self._looks) > 2 and self._looks[1][0] <= at - SPAN_S:
            self._looks.popleft()

    def of(self, peer: PeerId) -> tuple[float, float]:
        """Return bytes a second, up and down; 0 before two looks."""
        if not self._looks:
            return 0.0, 0.0
        (since, first), (until, last) = self._looks[0], self._looks[-1]
        if until == since:
            return 0.0, 0.0
        (old_up, old_down), (up, down) = first.get(peer, NOTHING), last.get(peer, NOTHING)
        return (up - old_up) / (until - since), (down - old_down) / (until - since)
