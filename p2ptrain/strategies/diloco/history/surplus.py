"""Keeps a run to its planned dates when more people train than were planned, or faster ones.

Only a history's *progress* sets the learning rate and ends the run. The rest of its work is *surplus*: those
examples have made the steps larger, where counting them would have made the steps fewer.

Invariants:

1. Work at the planned pace or below is all progress, so the planned people never have a surplus.
2. Faster work advances the run at the planned pace, and not ahead of the calendar. A crowd fills more hours
   of a day than the planned people would.
3. All work together stays within `Dates.tokens_max`. This overrules the second.
"""

import math

from p2ptrain.protocol.manifest import Dates, Plan
from p2ptrain.protocol.rate_limit import TokenBucket
from p2ptrain.protocol.types import Seconds
from p2ptrain.strategies.diloco.history import limits
from p2ptrain.strategies.diloco.messages import Record
from p2ptrain.strategies.diloco.state.member import LONG_CYCLES, Member


class Surplus:
    """A leader's account of the planned pace."""

    def __init__(self, member: Member) -> None:
        self._member = member
        self._planned: TokenBucket | None = None

    def of(self, work: int, cycle_s: Seconds) -> int:
        """Return how many of the examples that the next record adds are surplus."""
        member = self._member
        plan, dates, now = member.ctx.manifest.plan, member.ctx.manifest.dates, member.ctx.now
        if plan is None or dates is None or not work:
            return 0
        pace = plan.people * limits.planned_speed(member)
        saved = pace * LONG_CYCLES * cycle_s  # an update can hold so much
        bucket = self._planned = self._planned or TokenBucket(pace, saved)
        bucket.burst = saved
        planned = min(work, bucket.available(now))
        bucket.take(now, planned)
        if planned == work:
            return 0
        due = self._due(plan, dates, pace) - member.history.tip.progress
        return work - math.ceil(max(min(planned, due), member.least_share * work))

    def _due(self, plan: Plan, dates: Dates, pace: float) -> float:
        """Return the progress that the calendar allows by now: a day's at once, and all at the end."""
        member = self._member
        first_day = pace * 3600 * plan.hours
        if member.unix_time >= dates.ends:
            return math.inf
        if first_day >= member.goal_work:  # a run of one evening goes by the clock
            first_day = 0.0
        passed = max(0.0, member.unix_time - dates.begins) / max(1, dates.ends - dates.begins)
        return first_day + passed * (member.goal_work - first_day)


def expected_surplus(member: Member, record: Record | None) -> int:
    """Return the surplus at the run's end if a record's members stay, and train at the planned speed."""
    position, manifest = member.history.applied, member.ctx.manifest
    training = len(record.members) - len(record.named_by(record.failing)) if record else 0
    if manifest.dates is None or not training:
        return position.surplus
    coming = (training / member.advancing(training) - 1) * max(0, member.goal_work - position.progress)
    most = manifest.dates.tokens_max / manifest.example_tokens - member.goal_work
    return max(position.surplus, round(min(position.surplus + coming, most)))
