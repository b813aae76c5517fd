"""How long a leader's next round takes. Slow members set neither the steps nor the rounds."""

from collections.abc import Collection
from typing import NamedTuple

from p2ptrain.coordination._history import limits
from p2ptrain.coordination._history.messages import Attendance
from p2ptrain.coordination._history.participant import Participant
from p2ptrain.coordination.rounds import schedule
from p2ptrain.coordination.rounds.gauges import DRIFT_STEPS
from p2ptrain.protocol._full_members import full_members
from p2ptrain.protocol.types import Seconds

LONE_CYCLES = 4
"""A lone member's cycle is this many times as long, since it mixes with nobody. A power cut costs half of
one, which is a minute at 125 million parameters."""

RECORD_BYTES = 360
"""For each member: its name, slice, mean and claim."""

HURRIED_ROUND_S: Seconds = 0.05


class Pace(NamedTuple):
    """step_s, deadline_s: see `Record`.

    round_s: the usual time between rounds.
    least_s: the same if nobody trains any more, so that only the line counts.
    """

    step_s: Seconds
    round_s: Seconds
    least_s: Seconds
    deadline_s: Seconds


def pace_of(member: Participant, members: Collection[Attendance], listeners: int, slices: int) -> Pace:
    """`listeners` download the means beside the round's `members`."""
    step_s = min((one.step_s for one in members if one.step_s > 1e-9), default=0.0)
    size_bytes = schedule.sent_bytes(member.fragment_bytes, len(members) + listeners, slices)
    setters = _pace_setters(member, members, size_bytes, step_s)
    rate = schedule.usual([one.rate for one in setters])
    line = schedule.usual([one.line for one in setters]) or schedule.USUAL_RATE
    sending_s = size_bytes / line
    line_s = size_bytes / rate if rate else 0.0
    talking_s = max(schedule.ROUND_MIN_S, schedule.CYCLE_S_PER_MEMBER * len(members) / member.fragments)
    training_s = member.rule.interval * step_s / member.fragments
    # The plan's cycle is that of a large swarm. Fewer members send less in each.
    plan = member.ctx.manifest.plan
    share = (len(members) - 1 + listeners / 2) / max(1, len(members))
    planned_s = plan.exchange_s * share / member.fragments if plan else 0.0
    if len(members) > 1:
        round_s = max(line_s, talking_s, training_s, planned_s)
        least_s = max(min(line_s, sending_s), talking_s)
    else:
        once_s = member.fragment_bytes / max(line, schedule.USUAL_RATE)
        round_s = max(line_s, planned_s, LONE_CYCLES * max(once_s, talking_s, training_s))
        least_s = HURRIED_ROUND_S
    telling_s = RECORD_BYTES * len(members) / line
    deadline_s = 2 * (telling_s + member.overlap * sending_s + _usual_step_s(members, step_s) + 1)
    return Pace(step_s, min(round_s, limits.longest_round_s(member)), least_s, deadline_s)


def _usual_step_s(members: Collection[Attendance], common_s: Seconds) -> Seconds:
    """An update waits for the end of a step, and a batch cannot always shrink until that is as asked."""
    return max(common_s, schedule.usual([one.step_s for one in members]))


def _pace_setters(
    member: Participant, members: Collection[Attendance], size_bytes: float, step_s: Seconds
) -> list[Attendance]:
    """Return those whose median line sets the pace: no laptops beside cards, and no far slower half."""
    plan = member.ctx.manifest.plan
    setters = list(members)
    if plan is None or not member.goal_work:
        return setters
    percents = [round(100 * plan.step_s / one.step_s) if one.step_s > 1e-9 else 100 for one in setters]
    setters = [setters[at] for at in full_members(percents, 100)]
    cycle_bytes = size_bytes * member.fragments
    quick = [one for one in setters if not one.rate or cycle_bytes <= one.rate * DRIFT_STEPS * step_s]
    return quick if 2 * len(quick) >= len(setters) else setters
