"""Estimates the swarm's speedup, for display only.

Only the noise in a gradient shrinks with more examples. If a share s of its squared length is signal, a step
on n batches is worth 1 / (s + (1 - s) / n) steps on one (McCandlish 2018, arXiv 1812.06162).
`p2ptrain bench together` prints this estimate beside the true speedup.
"""

from p2ptrain.coordination.stats import Stats
from p2ptrain.protocol.types import Seconds

DRIFT_STEPS, MUON_DRIFT_STEPS = 150, 32
"""With this many steps between exchanges, members drift so far apart that averaging removes only half of the
noise. Fitted to the true speedups of `mnist` with SGD, and of a small GPT with Muon."""

WINDOW_S = 120.0
"""The estimate is averaged over this window to keep it steady (guess)."""

STEPS_MIN = 100
"""Steps with partners before the estimate is shown (guess)."""

FASTER_MAX = 1000.0
"""A partner's claimed speed is capped at this multiple of the local speed."""


class Speedup:
    """A running mean of the speedup while partners train. `computers` is their latest count, plus one."""

    def __init__(self) -> None:
        self._at: Seconds | None = None
        self._mean = self._seconds = 0.0
        self._steps, self.computers = 0, 1

    @property
    def factor(self) -> float | None:
        """The speedup; None if alone or not measured yet."""
        return self._mean if self._steps >= STEPS_MIN else None

    def forget(self) -> None:
        """Show nothing until the speedup has been measured anew."""
        self._at, self._seconds, self._steps = None, 0.0, 0

    def interrupt(self) -> None:
        """Exclude the time until the next steps, which the swarm did not cause."""
        self._at = None

    def add(self, now: Seconds, steps: int, stats: Stats, rates: list[float | None], usable: float) -> None:
        """Record the local steps since the last call.

        `rates` holds each partner's steps a second, where None assumes the local speed. At most `usable`
        members' batches count.
        """
        before, self._at = self._at, now if rates else None
        if before is None or now <= before or not rates or stats.signal is None:
            return
        own = steps / (now - before)
        speeds = [own, *(own if rate is None else min(rate, FASTER_MAX * own) for rate in rates)]
        # Weighted by work done: one fast member among slow ones sets the pace, and scatter hardly counts.
        pace = sum(speed * speed for speed in speeds) / sum(speeds)
        batches = min(sum(speeds) / pace, usable)
        apart = stats.steps_apart or 0.0
        drift = apart / (apart + (MUON_DRIFT_STEPS if stats.is_muon else DRIFT_STEPS))
        shared = stats.signal + drift * (1 - stats.signal)
        factor = max(own, pace / (shared + (1 - shared) / batches)) * stats.step_s
        self._record(now - before, steps, factor, len(speeds))

    def add_factor(self, now: Seconds, steps: int, factor: float, computers: int) -> None:
        """Like `add`, for a strategy that estimates the speedup of these steps itself."""
        before, self._at = self._at, now
        if before is not None and now > before:
            self._record(now - before, steps, factor, computers)

    def _record(self, seconds: Seconds, steps: int, factor: float, computers: int) -> None:
        self._seconds = min(self._seconds, WINDOW_S) + seconds
        self._mean += (factor - self._mean) * seconds / self._seconds
        self._steps, self.computers = self._steps + steps, computers
