"""The state that the screens display: the latest status and a bounded history."""

from collections import deque
from typing import NamedTuple

from p2ptrain.control.api import Event, Frame, PeerTraffic, Point, Status, Turn

POINTS_MAX = 4_000
"""More than any chart has columns. Beyond this, the older half is downsampled."""

TURNS_MAX = 500
EVENTS_MAX = 2_000
RATES_MAX = 240
"""Frames of throughput history, for sparklines."""


class Throughput(NamedTuple):
    """Bytes and samples per second."""

    up: float
    down: float
    samples: float


class ViewModel:
    """Accumulates the frames of one connection to the daemon."""

    def __init__(self, first: Frame) -> None:
        self.points: list[Point] = []
        self.turns: deque[Turn] = deque(maxlen=TURNS_MAX)
        self.events: deque[Event] = deque(maxlen=EVENTS_MAX)
        self.rates: deque[Throughput] = deque(maxlen=RATES_MAX)
        self.away = ""  # outlasts the daemon's summary until a key is pressed
        self.add(first)

    def add(self, frame: Frame) -> None:
        self.time = frame.time
        self.status = frame.status
        self.away = frame.status.away or self.away
        self.points += frame.points
        if len(self.points) > POINTS_MAX:
            middle = POINTS_MAX // 2
            self.points[:middle] = self.points[:middle:2]
        self.turns.extend(frame.turns)
        self.events.extend(frame.events)
        self.names = {peer.short: peer.name for peer in frame.status.node.peers if peer.name}
        self.traffic: dict[str, PeerTraffic] = {one.peer: one for one in frame.status.traffic}
        self.rates.append(self._rate(frame.status))

    def _rate(self, status: Status) -> Throughput:
        up = status.line.up or sum(one.up for one in status.traffic)
        down = status.line.down or sum(one.down for one in status.traffic)
        return Throughput(up, down, samples_per_second(self.points))


def samples_per_second(points: list[Point], window_s: float = 10.0) -> float:
    """Return the recent training speed; 0 if the node is not training."""
    last = points[-1] if points else None
    if last is None or last.state != "training":
        return 0.0
    first = last
    for point in reversed(points[-100:]):
        if point.boot != last.boot or last.time - point.time > window_s:
            break
        first = point
    seconds = last.time - first.time
    return (last.samples - first.samples) / seconds if seconds > 0 else 0.0
