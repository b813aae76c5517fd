"""Keeps uploads just below the uplink's speed, so that the router's queue stays empty for a video call."""

import asyncio
import math
from collections.abc import Callable

from p2ptrain.net.channel.traffic import BandwidthCap
from p2ptrain.net.event_loop import loop_time
from p2ptrain.protocol.types import PeerId, Seconds

GRAIN = 0.2
"""The throttle is close to the uplink's speed, so a burst would stay in the router's queue for long."""

FIRST_WINDOW_BYTES = 14_600
"""What TCP sends in its first round trip (RFC 6928), and again after a pause."""

TRIP_MAX_S: Seconds = 0.3
"""A longer round trip has met a queue."""


class SlowStart:
    """Holds a new transfer to the pace at which TCP speeds up, which is a doubling in each round trip.

    What is written sooner waits in the socket, and later leaves in a burst that the throttle does not see.
    """

    def __init__(self, trip_s: Seconds) -> None:
        self._trip_s = min(trip_s, TRIP_MAX_S)
        self._began = loop_time()
        self._sent = 0

    async def pay(self, count: int) -> None:
        due = self._began + self._trip_s * math.log2(1 + self._sent / FIRST_WINDOW_BYTES)
        self._sent += count
        if due > loop_time():
            await asyncio.sleep(due - loop_time())


class Throttle(BandwidthCap):
    """A limit that applies beside the user's.

    Attributes:
        spares: returns whether a peer is exempt, because it is not behind the uplink.
        trip_s: returns the round-trip time to a peer, if it is known.
    """

    def __init__(self) -> None:
        super().__init__(grain=GRAIN)
        self.spares: Callable[[PeerId], bool] = lambda _: False
        self.trip_s: Callable[[PeerId], Seconds | None] = lambda _: None

    def slow_start(self, peer: PeerId) -> SlowStart:
        """Return the pace for a large transfer that begins now."""
        return SlowStart((self.trip_s(peer) or 0.0) if self._applies(peer) else 0.0)

    def _applies(self, peer: PeerId) -> bool:
        return bool(self.bytes_per_s) and not self.spares(peer)

    async def pay_beside(self, cap: BandwidthCap, peer: PeerId, count: int) -> None:
        """Wait for both limits at the same time, so that only the lower one slows a transfer."""
        now = loop_time()
        due = now + (self.owe(count, now) if self._applies(peer) else 0.0)
        await cap.pay(count)
        if due > loop_time():
            await asyncio.sleep(due - loop_time())
