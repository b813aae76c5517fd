"""A swarm's pace from day to day. People who give their evenings are far slower than any one evening."""

from p2ptrain.coordination.budget import DAY_S
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.types import Seconds

Marks = list[tuple[float, int]]
"""Unix times, and the swarm's steps then."""

MARK_S: Seconds = 1800.0
KEPT_DAYS = 7

ALIKE_S: Seconds = 2 * 3600.0
"""A mark counts if it is from about the same time of day."""

SOON_S: Seconds = 2 * 3600.0
"""Those who train now probably stay this long."""


def marked(marks: Marks, now: float, steps: int) -> Marks:
    if marks and 0 <= now - marks[-1][0] < MARK_S:
        return marks
    return [*(one for one in marks if 0 < now - one[0] < KEPT_DAYS * DAY_S + ALIKE_S), (now, steps)]


def steps_per_day(marks: Marks, now: float, steps: int, manifest: Manifest) -> float | None:
    """Measure over as many whole days as are known. On the first day, the plan must do."""
    for days in range(KEPT_DAYS, 0, -1):
        off_s, before = min(
            ((abs(now - days * DAY_S - at), count) for at, count in marks), default=(DAY_S, 0)
        )
        if off_s <= ALIKE_S and steps > before:
            return (steps - before) / days
    plan = manifest.plan
    return (plan.people * plan.hours * 3600 / plan.step_s or None) if plan else None


def ends(at_this_pace: float | None, daily: float | None, steps_left: int, now: float) -> float | None:
    """Return the Unix time at which a run will end."""
    is_soon = at_this_pace is not None and at_this_pace - now < SOON_S
    if is_soon or not daily or steps_left <= 0:
        return at_this_pace
    return now + DAY_S * steps_left / daily
