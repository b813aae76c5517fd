"""How often something usually comes, and whether it has been silent for long.

How long answers usually take, and so how long to wait for the next: deadlines that adapt.

Fixed ones are wrong in both directions, on a fast line as on a slow one.
"""

from collections import deque
from statistics import median

from p2ptrain.protocol.types import Seconds

REMEMBERED = 32
DEVIATIONS = 3.0
"""Both are guesses."""

SLACK = 1.25
"""Where all take the same time, one that takes a little longer is not late yet (guess)."""


class AdaptiveDeadline:
    """Times that answers took.

    Args:
        least_s, most_s: no deadline is outside of these.
        first_s: before the first answer it is this; by default `most_s`.
        unlike: answers take unlike times by right: only who takes longer than all so far is late.
    """

    __slots__ = ("_first_s", "_least_s", "_most_s", "_times", "_unlike")

    def __init__(
        self, least_s: Seconds, most_s: Seconds, *, first_s: Seconds | None = None, unlike: bool = False
    ) -> None:
        self._unlike = unlike
        self._least_s, self._most_s = least_s, most_s
        self._first_s = most_s if first_s is None else first_s
        self._times: deque[Seconds] = deque(maxlen=REMEMBERED)

    def add(self, seconds: Seconds) -> None:
        """An answer took so long."""
        self._times.append(seconds)

    def scale(self, factor: float) -> None:
        """The work behind an answer takes so many times as long from now on."""
        self._times = deque((factor * time for time in self._times), maxlen=REMEMBERED)

    @property
    def usual_s(self) -> Seconds | None:
        """The middle of the last answers; None before the first."""
        return median(self._times) if self._times else None

    @property
    def deadline_s(self) -> Seconds:
        """Who takes longer than this is late: median + 3 median deviations, and a little slack."""
        usual = self.usual_s
        if usual is None:
            return self._first_s
        deviation = median(abs(time - usual) for time in self._times)
        late = SLACK * max(self._times) if self._unlike else SLACK * usual + DEVIATIONS * deviation
        return min(max(self._least_s, late), self._most_s)


PAST = 0.7
"""Weight of the past in the usual interval (guess)."""


class FailureDetector:
    """Of one kind of event. heard: when it came last, or when waiting for it began."""

    __slots__ = ("_usual", "heard")

    def __init__(self) -> None:
        self.heard: Seconds = 0.0
        self._usual: Seconds = 0.0

    def hear(self, now: Seconds) -> None:
        """It came."""
        gap, self.heard = now - self.heard, now
        self._usual = PAST * self._usual + (1 - PAST) * gap if self._usual else gap

    def is_silent(self, now: Seconds, times: float, least_s: Seconds) -> bool:
        """Say whether it has not come for so many times the usual interval, which is at least so long."""
        return now - self.heard > times * max(self._usual, least_s)
