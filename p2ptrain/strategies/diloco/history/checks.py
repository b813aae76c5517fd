"""What a member checks in each record before it adds it to its history. A leader uses the same formulas."""

import math
from collections.abc import Sequence

from p2ptrain.protocol.signed_envelope import Verified
from p2ptrain.protocol.types import Seconds
from p2ptrain.strategies.diloco.history import limits
from p2ptrain.strategies.diloco.messages import Record, WorkClaim
from p2ptrain.strategies.diloco.state.member import Member

SignedClaim = Verified[WorkClaim]

LENIENCE = 1.5
"""A leader that holds a liar to the speed limit must not seem to break it."""

CLOCKS_S: Seconds = 600.0
"""A leader's clock may reach the founder's date this much sooner."""


def added_work(member: Member, round_: int, examples: int) -> int:
    """Return what examples add that have reached one fragment. The rounding evens out over a cycle."""
    return (examples + round_ % member.fragments) // member.fragments


def outer_step(member: Member, effective_members: int, interval: float) -> tuple[float, float]:
    """Return the outer rate and momentum that the manifest gives.

    `interval` is a share of the run, so a record stays right when the founder changes the goal.
    """
    return member.rule.outer(effective_members, interval, 1.0)


def used_s(member: Member, record: Record, claims: Sequence[SignedClaim]) -> Seconds:
    """Return the time that a record uses up under the speed limit."""
    ctx = member.ctx
    if record.author == ctx.me and not claims:
        return max((record.own, *record.counted)) / member.fragments / limits.speed_limit(member)
    own = record.own
    for claim, count in zip(claims, record.counted, strict=False):
        # Anybody can make keys, so what no member has signed is the leader's own word.
        if not ctx.membership.allowed(claim.sender, ctx.now):
            own += count
    return max((own, *record.counted)) / member.fragments / limits.speed_limit(member) / LENIENCE


def fault(member: Member, record: Record, claims: Sequence[SignedClaim], *, is_trusted: bool) -> str:
    """Return what is wrong with the record that follows the member's last, or an empty string."""
    if not _is_signed_for(member, record, claims):
        return "work that no member has signed for"
    if not is_trusted and used_s(member, record, claims) > limits.unused_s(member) + limits.SLACK_S:
        return "more work than time allows"
    if not _has_planned_rates(member, record):
        return "an outer learning rate or momentum that the manifest does not give"
    if record.wait_s > limits.longest_wait_s(member) or record.deadline_s > limits.longest_deadline_s(member):
        return "a round that is too long"
    if not _has_possible_surplus(member, record):
        return "a surplus that its work does not give"
    if ends_early(member, record.ended, record.work - record.surplus):
        return "an end before the goal"
    return ""


def ends_early(member: Member, ended: int, progress: int) -> bool:
    """Return whether a history claims to have ended, with less progress than the goal asks for.

    Another goal than today's may have ended the history once, and means nothing now.
    """
    is_short = 0 < member.ctx.count.planned == ended and progress < member.goal_work
    return is_short and not member.is_overdue(CLOCKS_S)


def _is_signed_for(member: Member, record: Record, claims: Sequence[SignedClaim]) -> bool:
    signers = dict.fromkeys(claim.sender for claim in claims)
    if not len(signers) == len(claims) == len(record.counted) or record.author in signers:
        return False
    closed = member.closed_by(record)
    digest = member.history.digest(closed)  # not known just after a snapshot
    covered = record.covered
    for signed, count in zip(claims, record.counted, strict=True):
        claim = signed.message
        if claim.round != closed or digest not in (None, claim.digest):
            return False
        if count > math.ceil(covered * claim.examples):
            return False
    if record.own and not covered:
        return False
    added = added_work(member, record.round, record.own + sum(record.counted))
    return record.work == member.history.tip.work + added


def _has_possible_surplus(member: Member, record: Record) -> bool:
    """Go by the plan's dates, since a record may be from before the founder has set another goal."""
    plan, tip = member.ctx.manifest.plan, member.history.tip
    return 0 <= record.surplus - tip.surplus <= (record.work - tip.work if plan and plan.dates else 0)


def _has_planned_rates(member: Member, record: Record) -> bool:
    rate, momentum = outer_step(member, record.effective_members, record.interval)
    is_given = math.isclose(record.rate, rate) and math.isclose(record.momentum, momentum, abs_tol=1e-9)
    return is_given and record.effective_members <= len(record.counted) + 1
