"""Keeps a trainer to its share of the time, also within a long step, and notices when it takes no steps."""

import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from math import inf
from threading import Lock

from p2ptrain.protocol.types import Seconds
from p2ptrain.trainer.activity import NOTICEABLE_S

SLICE_S: Seconds = 0.03
"""Commands wait at most this long plus one step, which is too short to notice (guess)."""

TICK_S: Seconds = 0.1
"""The period of the duty cycle. A screen that stutters this briefly stays usable (guess)."""

ASLEEP_S: Seconds = 20.0
"""A process whose threads have all stood still for this long was asleep."""

STALLED_S: Seconds = 60.0

CPU_GRAIN_S: Seconds = 1 / 64 if sys.platform == "win32" else 0.0
"""Windows adds to a thread's CPU time only at the ticks of its timer."""

_SLEEP_MIN_S: Seconds = 0.001


class Pulse:
    """Whether a trainer gets on. The thread that trains tells it, and another asks."""

    def __init__(self, clock: Callable[[], Seconds] = time.monotonic) -> None:
        self._clock = clock
        self._expected_at = inf
        self._is_starved = False

    def beat(self, rest_s: Seconds = 0.0) -> None:
        self._expected_at = self._clock() + rest_s
        self._is_starved = False

    def starve(self) -> None:
        self._is_starved = True

    def trouble(self, *, is_explained: bool = False) -> str:
        """Say why no steps are taken. Slow work that `is_explained`, such as compiling, is no trouble."""
        late_s = self._clock() - self._expected_at
        if self._is_starved and late_s > NOTICEABLE_S:
            return "waiting for data"
        return "no step for over a minute" if late_s > STALLED_S and not is_explained else ""


class WorkClock:
    """Counts seconds without rests and sleep. Windows' own clocks run on while the computer sleeps.

    Some thread must read it every second or so.
    """

    def __init__(self, source: Callable[[], Seconds] = time.perf_counter) -> None:
        self._source = source
        self._read_at = source()
        self._total: Seconds = 0.0
        self._burst_began: Seconds = 0.0
        self._is_resting = False
        self._lock = Lock()

    def __call__(self) -> Seconds:
        with self._lock:
            passed = self._source() - self._read_at
            self._read_at += passed
            if passed < ASLEEP_S and not self._is_resting:
                self._total += passed
            return self._total

    def begin_burst(self) -> None:
        """Note that one piece of work has ended, so that the thread which does it is not stuck."""
        self._burst_began = self()

    @property
    def burst_s(self) -> Seconds:
        """How long the current piece of work has taken."""
        return max(0.0, self() - self._burst_began)

    @contextmanager
    def stopped(self) -> Iterator[None]:
        self.begin_burst()
        self._is_resting = True
        try:
            yield
        finally:
            self()
            self._is_resting = False


class CpuMeter:
    """Tells how long a piece of work would have taken on an idle CPU. The thread that trains calls it.

    That is the CPU time of this thread, or the mean of all that compute if that is more.

    Clocks that move in steps of `grain_s` can miss that much between two sleeps, so it is charged in advance.
    """

    def __init__(
        self,
        thread: Callable[[], Seconds] = time.thread_time,
        process: Callable[[], Seconds] = time.process_time,
        grain_s: Seconds = CPU_GRAIN_S,
    ) -> None:
        self._thread, self._process, self._grain_s = thread, process, grain_s
        self._ahead: Seconds = 0.0
        self.begin(inf)

    def begin(self, rested_s: Seconds) -> None:
        self._began = self._thread(), self._process()
        if rested_s > _SLEEP_MIN_S:
            self._ahead = self._grain_s

    def work_s(self, passed_s: Seconds, threads: int) -> Seconds:
        """Return the part of the `passed_s` since `begin` that was work."""
        cores = min(threads, os.process_cpu_count() or threads)
        spent_s = max(self._thread() - self._began[0], (self._process() - self._began[1]) / cores)
        spent_s += self._ahead
        self._ahead = min(max(0.0, spent_s - passed_s), 2 * self._grain_s)
        return min(spent_s, passed_s)


class DutyCycle:
    """Alternates work and rest so that the device is busy for the fraction `duty` of the time."""

    def __init__(self, duty: float, grain_s: Seconds = CPU_GRAIN_S) -> None:
        self._duty = duty
        self._burst_min_s = 5 * grain_s  # so that what `CpuMeter` charges in advance weighs little
        self._owed: Seconds = 0.0

    @property
    def rests(self) -> bool:
        return self._duty < 1

    @property
    def slice_s(self) -> Seconds:
        """How long to work at a time."""
        return min(SLICE_S, TICK_S * self._duty) if self.rests else SLICE_S

    @property
    def owed(self) -> Seconds:
        """How long to rest before working again."""
        period_s = max(TICK_S, self._burst_min_s / self._duty)
        return self._owed if self._owed >= period_s * (1 - self._duty) else 0.0

    def change(self, duty: float) -> None:
        self._duty, self._owed = duty, 0.0

    def worked(self, seconds: Seconds, waited_s: Seconds = 0.0) -> None:
        """Book a piece of work. The time that it has waited for a busy CPU is rest."""
        self._owed += seconds * (1 / self._duty - 1)
        self.rested(waited_s)

    def rested(self, seconds: Seconds) -> None:
        self._owed = max(0.0, self._owed - seconds)
