"""How long a leader's next round takes. Slow members set neither the steps nor the rounds."""

from collections.abc import Collection
from statistics import median_low
from typing import NamedTuple

from p2ptrain.protocol.full_members import full_members
from p2ptrain.protocol.types import PeerId, Seconds
from p2ptrain.strategies.diloco.history import limits
from p2ptrain.strategies.diloco.history.ending import Members
from p2ptrain.strategies.diloco.messages import Ready
from p2ptrain.strategies.diloco.rounds import schedule
from p2ptrain.strategies.diloco.state.member import USUAL_RATE, Member

LONE_CYCLES = 4
"""A lone member's cycle is this many times as long, since it mixes with nobody. A power cut costs half of
one. A plan can make it longer."""

RECORD_BYTES = 360
"""For each member: its name, slice, mean and claim."""

HURRIED_ROUND_S: Seconds = 0.05

BUSY_S: Seconds = 4.0
SHORT_S: Seconds = 12.0
"""A deadline grows by the first for busy computers and relays, up to the second. Without that, twelve daemons
on two cores lost 4 % of their updates, and most of those were under 2 s late."""

SENDING_SHARE = 0.25
"""Where the plan leaves the uplinks idle, a slow one has this share of a round for its pieces."""


class Pace(NamedTuple):
    """The times of a leader's next round.

    step_s, deadline_s: see `Record`.

    round_s: the usual time between rounds.
    least_s: the same if nobody trains any more, so that only the uplink counts.
    """

    step_s: Seconds
    round_s: Seconds
    least_s: Seconds
    deadline_s: Seconds


def planned_round_s(member: Member, members: Collection[Ready], servers: int) -> Seconds:
    """Return the time between rounds that gives the run its planned traffic; 0 if the uplink decides.

    While some of the plan's people are away, the others keep its pace, so an hour always costs the same.
    So does a crowd, as far as its work does not bring the end nearer.
    """
    plan = member.ctx.manifest.plan
    if plan is None or not members:
        return 0.0
    # Step times are claims, and a false one must not raise everybody's traffic.
    usual_s = max(
        schedule.usual([one.step_s for one in members]) or plan.step_s, plan.step_s / limits.FASTER_MAX
    )
    speed = sum(1 / max(one.step_s, usual_s) for one in members)
    cycle_s = plan.cycle_steps / max(member.least_share * speed, max(1, plan.people) / plan.step_s)
    return cycle_s * _share(len(members), servers) / member.fragments


def _share(members: int, listeners: int) -> float:
    """Return the length of a cycle, as a share of the plan's.

    The plan's cycle is that of a large swarm. Fewer members send less in each, and take more of them.
    """
    return (members - 1 + listeners / 2) / max(1, members)


def slice_rates(
    member: Member, members: Members, waiting: Collection[PeerId], servers: int
) -> dict[PeerId, float]:
    """Return the members that should get a slice, and the rates by which to divide the fragment."""
    # A slice travels to and from every member. At least half have one, or each would cost too much.
    relayed = median_low(one.relayed for one in members.values())
    able = {peer: one for peer, one in members.items() if one.relayed <= relayed and peer not in waiting}
    size_bytes = schedule.sent_bytes(member.fragment_bytes, len(members) + servers, len(members))
    planned_s = planned_round_s(member, members.values(), servers)
    line = schedule.usual([one.line for one in members.values()]) or USUAL_RATE
    if planned_s * line <= size_bytes:
        return {peer: one.rate for peer, one in able.items()}
    # A fast uplink is no reason to send more than the plan has promised.
    needed = size_bytes / planned_s
    burst = min(line / needed, 1 / SENDING_SHARE)
    return {peer: min(filter(None, (needed, one.rate, one.line / burst))) for peer, one in able.items()}


def pace_of(member: Member, members: Collection[Ready], servers: int, others: int, slices: int) -> Pace:
    """Return the times for a round of these members.

    The means go to the round's `members`, the `servers` and so many `others`, which may be negative.
    """
    listeners = servers + others
    chosen_s = planned_round_s(member, members, servers)
    # A newcomer has no speed yet, and would be the only full member among slow ones.
    step_s = schedule.usual([one.step_s for one in _full(member, [it for it in members if it.step_s > 1e-9])])
    size_bytes = schedule.sent_bytes(member.fragment_bytes, len(members) + listeners, slices)
    slowest_s = max(schedule.DRIFT_STEPS * step_s / member.fragments, 2 * chosen_s)
    setters = _pace_setters(member, members, size_bytes, slowest_s)
    rate = schedule.usual([one.rate for one in setters])
    line = schedule.usual([one.line for one in setters]) or USUAL_RATE
    sending_s = size_bytes / line
    line_s = size_bytes / rate if rate else 0.0
    talking_s = max(schedule.ROUND_MIN_S, schedule.CYCLE_S_PER_MEMBER * len(members) / member.fragments)
    training_s = member.rule.interval * step_s / member.fragments
    plan = member.ctx.manifest.plan
    shortest_s = plan.exchange_s * _share(len(members), listeners) / member.fragments if plan else 0.0
    planned_s = max(shortest_s, chosen_s)
    if len(members) > 1:
        round_s = max(line_s, talking_s, training_s, planned_s)
        least_s = max(min(line_s, sending_s), talking_s)
    else:
        once_s = member.fragment_bytes / max(line, USUAL_RATE)
        slowing = 1 if plan and plan.people else LONE_CYCLES  # a group's plan has set the pace
        round_s = max(line_s, planned_s, slowing * max(once_s, talking_s, training_s))
        least_s = HURRIED_ROUND_S
    telling_s = RECORD_BYTES * len(members) / line
    allowed_s = max(sending_s, SENDING_SHARE * chosen_s)
    deadline_s = 2 * (telling_s + member.overlap * allowed_s + _usual_step_s(members, step_s) + 1)
    deadline_s = max(deadline_s, min(deadline_s + BUSY_S, SHORT_S))
    return Pace(step_s, min(round_s, limits.longest_round_s(member)), least_s, deadline_s)


def _usual_step_s(members: Collection[Ready], common_s: Seconds) -> Seconds:
    """Return how long a usual member's step takes.

    An update waits for the end of a step, and a batch cannot always shrink until that is as asked.
    """
    return max(common_s, schedule.usual([one.step_s for one in members]))


def _full(member: Member, members: Collection[Ready]) -> list[Ready]:
    """Return the members whose medians stand for all: no laptops beside GPUs."""
    plan = member.ctx.manifest.plan
    everyone = list(members)
    if plan is None:
        return everyone
    percents = [round(100 * plan.step_s / one.step_s) if one.step_s > 1e-9 else 100 for one in everyone]
    return [everyone[at] for at in full_members(percents, 100)]


def _pace_setters(
    member: Member, members: Collection[Ready], size_bytes: float, slowest_s: Seconds
) -> list[Ready]:
    """Return those whose median uplink sets the pace: no laptops beside GPUs, and no far slower half."""
    if member.ctx.manifest.plan is None or not member.goal_work:
        return list(members)
    setters = _full(member, members)
    quick = [one for one in setters if not one.rate or size_bytes <= one.rate * slowest_s]
    return quick if 2 * len(quick) >= len(setters) else setters
