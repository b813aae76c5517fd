"""A swarm's pace from day to day. People who give their evenings are far slower than any one evening."""

from typing import NamedTuple

from p2ptrain.control.run import Account
from p2ptrain.coordination.budget import DAY_S
from p2ptrain.protocol.manifest import Manifest, Plan
from p2ptrain.protocol.types import Seconds

DAYS_MAX = 7

SOON_S: Seconds = 2 * 3600.0
"""Those who train now probably stay this long."""


class End(NamedTuple):
    """The fields `ends`, `ends_by` and `ends_in_hours` of `Progress`."""

    at: float | None = None
    by: str = ""
    in_hours: float | None = None


def measured_per_day(manifest: Manifest, account: Account, now: float, steps: int) -> float | None:
    """Return the steps a day over as many whole days as are known; None on the first.

    It goes by the swarm's curve, which members share, so a newcomer has the same pace as the founder.
    """
    points = [one for one in account.curve if one.stage == account.stage and manifest.swarm_steps]
    for days in range(DAYS_MAX, 0, -1):
        before = [one.work // manifest.step_tokens for one in points if one.time <= now - days * DAY_S]
        if before and steps > before[-1]:
            return (steps - before[-1]) / days
    return None


def planned_per_day(plan: Plan | None) -> float | None:
    return (plan.people * plan.hours * 3600 / plan.step_s or None) if plan else None


def end(
    now: float,
    steps_left: int,
    at_this_pace: float | None,
    *,
    daily: float | None = None,
    last_per_s: float = 0.0,
    plan: Plan | None = None,
) -> End:
    """Estimate the end from the best that was measured. The plan's speed counts only if nothing was."""
    if steps_left <= 0:
        return End()
    if at_this_pace is not None and at_this_pace - now < SOON_S:
        return End(at_this_pace, "pace")
    if daily:
        return End(now + DAY_S * steps_left / daily, "days")
    evening_s = 3600 * plan.hours if plan and plan.people else 0.0
    if at_this_pace is not None:
        needs_more_days = 0 < evening_s < min(DAY_S, at_this_pace - now)
        in_hours = now + DAY_S * (at_this_pace - now) / evening_s if needs_more_days else None
        return End(at_this_pace, "pace", in_hours)
    if last_per_s and evening_s:
        return End(now + DAY_S * steps_left / (last_per_s * evening_s), "hours")
    planned = planned_per_day(plan)
    return End(now + DAY_S * steps_left / planned, "plan") if planned else End()
