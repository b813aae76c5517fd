"""Fails a simulation in which events go on but time does not, so that it cannot run for ever."""

from p2ptrain.protocol.types import Seconds

EVENTS_MAX = 100_000
"""At one moment. Messages take time, so a sound swarm has a few for each of its members."""


class StandstillError(AssertionError):
    pass


class Standstill:
    def __init__(self) -> None:
        self._moment: Seconds = 0.0
        self._events = 0

    def count(self, now: Seconds, event: object) -> None:
        """Raise StandstillError if this event is one too many at its moment."""
        self._events = self._events + 1 if now == self._moment else 0
        self._moment = now
        if self._events > EVENTS_MAX:
            raise StandstillError(f"time stands still at {now:.3f} s; the last event was {event!r:.200}")
