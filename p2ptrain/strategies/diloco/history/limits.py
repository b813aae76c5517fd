"""The bounds that follow from the manifest. A leader keeps to them, and its members check that it does.

The *speed limit* is the most examples a second that count for one member. Each member measures it on its own
clock: a record uses up the time that its largest claim would have taken, and no more time than has passed.
"""

import math

from p2ptrain.protocol.limits import UPLOAD_MIN
from p2ptrain.protocol.types import Seconds
from p2ptrain.strategies.diloco.messages import WAIT_MAX_S
from p2ptrain.strategies.diloco.state.member import Member

FASTER_MAX = 10.0
FLOPS_MAX = 100e12
"""A member counts up to this many times the plan's speed, or this much arithmetic if that is more: a plan may
come from a laptop. A faster member is counted as slower, which only makes the run longer (guess)."""

SAVED_MAX_S: Seconds = 300.0
"""Unused time is saved up to this, or a first claim in the morning could be for the whole night."""

SLACK_S: Seconds = 60.0
"""Members see a record at different times."""

CYCLE_MAX_S: Seconds = 1200.0
DEADLINE_MAX_S: Seconds = 120.0
"""Both grow with the model and with the plan's steps."""

UNPLANNED_STEP_S: Seconds = 10.0

ROUND_MAX = 2**40
WORK_MAX = 2**50
"""Only an invented history gets this far, and its numbers could outgrow a message. A trainer that inherits
one begins anew, so histories are taken up to twice this: an honest leader's is then never refused."""


def is_invented(round_: int, work: int, factor: int = 1) -> bool:
    return round_ > factor * ROUND_MAX or work > factor * WORK_MAX


def planned_speed(member: Member) -> float:
    """Return the examples a second that the plan expects of a member; 0 without a plan."""
    manifest = member.ctx.manifest
    return member.work.batch / manifest.plan.step_s if manifest.plan and manifest.step_tokens else 0.0


def speed_limit(member: Member) -> float:
    """Return the most examples a second that count for one member.

    It is inf unless the goal is in tokens, since only then does work set the rate and end the run.
    """
    if not member.goal_work:
        return math.inf
    flops = 6 * max(1, member.parameters) * member.ctx.manifest.example_tokens
    return max(FASTER_MAX * planned_speed(member), FLOPS_MAX / flops)


def unused_s(member: Member) -> Seconds:
    """Return the time that the history has not used up. It is negative if it has drawn on `SLACK_S`."""
    if member.accounted > member.unix_time + 2 * SLACK_S:  # the clock was put back
        member.account_until(member.unix_time)
    return member.unix_time - member.accounted


def use_time(member: Member, seconds: Seconds, *, is_current: bool) -> None:
    """Account for new work. A member that catches up still needs the time for which it was away."""
    member.account_until(min(member.accounted + seconds, member.unix_time + SLACK_S))
    if is_current:
        member.account_until(max(member.accounted, member.unix_time - SAVED_MAX_S))


def longest_round_s(member: Member) -> Seconds:
    plan = member.ctx.manifest.plan
    cycle_s = max(CYCLE_MAX_S, 4 * member.rule.interval * _step_s(member))
    if plan is not None:
        cycle_s = max(cycle_s, plan.exchange_s, plan.cycle_steps * plan.step_s / max(1, plan.people))
    return max(cycle_s / member.fragments, _slowest_s(member))


def longest_wait_s(member: Member) -> Seconds:
    return min(member.overlap * longest_round_s(member), WAIT_MAX_S)


def longest_deadline_s(member: Member) -> Seconds:
    return min(DEADLINE_MAX_S + 16 * _step_s(member) + member.overlap * _slowest_s(member), WAIT_MAX_S)


def _step_s(member: Member) -> Seconds:
    plan = member.ctx.manifest.plan
    return plan.step_s if plan else UNPLANNED_STEP_S


def _slowest_s(member: Member) -> Seconds:
    """Return the time of a round on the slowest uplink."""
    return 2 * member.fragment_bytes / UPLOAD_MIN
