"""A host's uplink in virtual time, shared equally by the transfers that run on it."""

from collections.abc import Callable
from dataclasses import dataclass
from heapq import heappop, heappush
from itertools import count

from p2ptrain.sim.host import Environment, Host

UNLIMITED = 1e15
"""Bytes per second of an uplink without a limit. Infinity would make the arithmetic undefined."""


@dataclass(slots=True)
class Flow:
    """Bytes on their way. They have arrived when the uplink has given each flow `due` bytes in total."""

    size_bytes: int
    due: float
    on_sent: Callable[[], None]
    is_running: bool = True


class Uplink:
    """All flows advance alike, so one counter and one timer serve any number of them."""

    def __init__(self, world: Environment, host: Host) -> None:
        self._world, self._host = world, host
        self.line = self._rate = world.faults.upload or UNLIMITED
        self._given, self._since = 0.0, world.now
        self._flows: list[tuple[float, int, Flow]] = []
        self._order = count()
        self._running = self._timer = 0

    @property
    def is_limited(self) -> bool:
        return self._rate < UNLIMITED

    def throttle(self, bytes_per_s: float) -> None:
        """Cap the total rate; 0 leaves only the speed of the uplink."""
        self._advance()
        self._rate = min(self.line, bytes_per_s or UNLIMITED)
        self._schedule()

    def start(self, size_bytes: int, on_sent: Callable[[], None]) -> Flow:
        self._advance()
        flow = Flow(size_bytes, self._given + size_bytes, on_sent)
        heappush(self._flows, (flow.due, next(self._order), flow))
        self._running += 1
        self._schedule()
        return flow

    def stop(self, flow: Flow) -> int:
        """End a running flow, count what it sent, and return the bytes that it did not send."""
        self._advance()
        left = min(flow.size_bytes, max(0, round(flow.due - self._given)))
        self._host.bytes_sent += flow.size_bytes - left
        flow.is_running = False
        self._running -= 1
        self._schedule()
        return left

    def _advance(self) -> None:
        if self._running:
            self._given += (self._world.now - self._since) * self._rate / self._running
        self._since = self._world.now

    def _schedule(self) -> None:
        flows = self._flows
        while flows and not flows[0][2].is_running:
            heappop(flows)
        self._timer += 1
        if flows:
            wait_s = max(0.0, flows[0][0] - self._given) * self._running / self._rate
            self._world.after(wait_s, self._on_due, self._timer)

    def _on_due(self, timer: int) -> None:
        if timer != self._timer:
            return
        flow = self._flows[0][2]
        self._advance()
        self._given = max(self._given, flow.due)  # rounding must not leave bytes behind
        self.stop(flow)
        flow.on_sent()
