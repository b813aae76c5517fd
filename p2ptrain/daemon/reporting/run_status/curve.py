"""The swarm's validation loss by its work. Members measure it, and anybody who hears them can draw it."""

import math
from bisect import bisect_right
from collections.abc import Iterable, Sequence
from itertools import groupby
from statistics import median_high

from p2ptrain.control.run import RunPoint, RunRollback
from p2ptrain.protocol.types import PeerId, Seconds

POINTS_MAX = 128
PAST_POINTS_MAX = 32
"""For the current stage and for each earlier one, beside its last point."""

ROLLBACKS_MAX = 64

BEHIND = 0.9
BEHIND_S: Seconds = 900.0
"""A computer that has just started can have an old count for a while, which must not cut the curve short."""

WITNESSES_MAX = 7
"""The most senior members decide, so that many new identities cannot."""


class Losses:
    """Keeps the losses that members have measured on the current model.

    A report repeats its loss until the next evaluation, also from before its author caught up or was rolled
    back. So only a loss counts that has changed while its author was training.
    """

    def __init__(self) -> None:
        self._last: dict[PeerId, float] = {}
        self.current: dict[PeerId, float] = {}

    def observe(self, reported: dict[PeerId, float]) -> bool:
        """Take the losses of the members that train, and return whether any is news."""
        news = {peer: loss for peer, loss in reported.items() if self._last.get(peer, loss) != loss}
        self.current = {peer: loss for peer, loss in self.current.items() if peer in reported} | news
        self._last = reported
        return bool(news)


def agreed(by_seniority: Sequence[float]) -> float:
    """Return the witnesses' median. Of an even number the most junior is left out."""
    count = min(len(by_seniority), WITNESSES_MAX)
    return median_high(by_seniority[: count if count % 2 else count - 1])


class Curve:
    """The swarm's loss over its work.

    points: by stage and work, without those of weights that a rollback has given up.
    """

    def __init__(self, stage: int, points: Sequence[RunPoint], rollbacks: Sequence[RunRollback]) -> None:
        self._stage = stage
        self._behind_since = math.inf
        self._added: RunPoint | None = None
        self.points: tuple[RunPoint, ...] = ()
        self.rollbacks = tuple(rollbacks)
        self.fill(points)

    def add(self, point: RunPoint) -> None:
        """Add the newest point. If the count stays far below the curve's end, that end was wrong."""
        last = self.points[-1] if self.points else point
        is_others = last.stage == point.stage and last != self._added  # its own may be of abandoned weights
        is_behind = is_others and point.work < BEHIND * last.work
        self._behind_since = min(self._behind_since, point.time) if is_behind else math.inf
        if not is_behind or point.time - self._behind_since > BEHIND_S:
            self._added = point
            self._keep([*(one for one in self.points if _place(one) < _place(point)), point])

    def fill(self, points: Sequence[RunPoint]) -> None:
        """Add another member's points where there are none."""
        self._keep(_filled(self.points, points))

    def adopt(self, points: Sequence[RunPoint]) -> None:
        """Take another member's points, and keep those from here only where it has none."""
        self._keep(_filled(sorted(points, key=_place), self.points))

    def roll_back(self, rollbacks: Iterable[RunRollback]) -> None:
        by_time = {one.time: one for one in (*rollbacks, *self.rollbacks)}
        self.rollbacks = tuple(by_time[time] for time in sorted(by_time)[-ROLLBACKS_MAX:])
        self._keep(self.points)

    def _keep(self, points: Sequence[RunPoint]) -> None:
        valid = [one for one in points if one.stage <= self._stage and not self._is_abandoned(one)]
        valid.sort(key=lambda one: one.stage)
        kept: list[RunPoint] = []
        for stage, group in groupby(valid, lambda one: one.stage):
            kept += _thinned(list(group), POINTS_MAX if stage == self._stage else PAST_POINTS_MAX)
        self.points = tuple(kept)

    def _is_abandoned(self, point: RunPoint) -> bool:
        later = (one for one in self.rollbacks if one.stage == point.stage and one.time >= point.time)
        return any(point.work > one.work for one in later)


def _place(point: RunPoint) -> tuple[int, int]:
    return point.stage, point.work


def _filled(curve: Sequence[RunPoint], others: Sequence[RunPoint]) -> list[RunPoint]:
    """Append the points whose time fits their place. Members' counts differ, so the rest would zigzag."""
    times = [-math.inf, *(one.time for one in curve), math.inf]
    places = [bisect_right(curve, _place(one), key=_place) for one in others]
    return [
        *curve,
        *(one for one, at in zip(others, places, strict=True) if times[at] < one.time < times[at + 1]),
    ]


def _thinned(points: list[RunPoint], count: int) -> list[RunPoint]:
    """Keep the last point, and the first given for each span. Spans double, so thinning moves no point."""
    last = max(points, key=lambda one: (one.work, one.time))
    span = 1 << (last.work // count).bit_length()
    by_span = {one.work // span: one for one in reversed(points) if one.work < last.work}
    return [*(by_span[at] for at in sorted(by_span)), last]
