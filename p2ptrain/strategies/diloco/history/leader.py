"""Writes the records for the members that follow this one. A leader without followers writes none."""

import math
from collections.abc import Callable
from statistics import median_low

from p2ptrain.protocol.types import Seconds
from p2ptrain.strategies.diloco.history import checks, limits
from p2ptrain.strategies.diloco.history.ending import Ending, Members
from p2ptrain.strategies.diloco.history.pace import Pace, pace_of, slice_rates
from p2ptrain.strategies.diloco.history.seating import Seating
from p2ptrain.strategies.diloco.history.surplus import Surplus
from p2ptrain.strategies.diloco.history.tally import Count, Tally
from p2ptrain.strategies.diloco.messages import EXAMPLES_MAX, WAIT_MAX_S, WRITERS, Mean, Ready, Record, Slice
from p2ptrain.strategies.diloco.rounds.auditor import Auditor
from p2ptrain.strategies.diloco.rounds.collector import Collector, OpenRound
from p2ptrain.strategies.diloco.rounds.followers import Followers
from p2ptrain.strategies.diloco.rounds.replica import Replica
from p2ptrain.strategies.diloco.rounds.schedule import is_crowded
from p2ptrain.strategies.diloco.state.member import Member

GATHER_S: Seconds = 2.5
"""A new leader waits this long for a better one, since two that both write a record split the history."""

STRAGGLE_S: Seconds = 10.0
"""It waits up to this much longer for the last round's members, one of whom may have a later record."""

BEHIND_PER_SLICE = 4
"""Rounds slow down for so many members that catch up. Otherwise new means could come faster than they get the
old ones, which they pass on to each other. A server's uplink is enough for one."""


class Leader:
    """Opens and closes rounds. `ready` describes this member as its followers describe themselves.

    wants_keyframe: the next record is to be one, because somebody needs a snapshot.
    """

    def __init__(
        self,
        member: Member,
        replica: Replica,
        auditor: Auditor,
        ready: Callable[[], Ready],
    ) -> None:
        self._member = member
        self._ctx = member.ctx
        self._out = member.out
        self.followers = Followers(member)
        self.collector = Collector(member, auditor, self.followers, replica.offered, self._publish)
        self.tally = Tally(member)
        self._replica = replica
        self._ready = ready
        self._ending = Ending(member)
        self._surplus = Surplus(member)
        self._seats = Seating(member)
        self.resign()

    def resign(self) -> None:
        self.collector.clear()
        self.followers.clear()
        self.wants_keyframe = False
        self._term = b""
        self._gathers_until: Seconds = math.inf

    @property
    def is_active(self) -> bool:
        """Whether it runs rounds."""
        return bool(self.collector.open)

    def start_if_due(self) -> None:
        """Write a first record, once there has been a reason to for a while."""
        member = self._member
        now = self._ctx.now
        if self.is_active or not self._has_reason():
            self._gathers_until = math.inf
            return
        self._gathers_until = min(self._gathers_until, now + GATHER_S)
        extra_s = STRAGGLE_S if self._misses_members() else 0.0
        if now < self._gathers_until + extra_s:
            return
        self._gathers_until = math.inf
        self.collector.inherit(self._members())
        # If the next record closes an inherited round, it follows once that round is complete.
        if member.history.tip.round + 1 - member.overlap not in self.collector.open:
            self._publish()

    def _has_reason(self) -> bool:
        member = self._member
        if member.history.applied != member.history.tip or not self.followers.audience():
            return False
        if self.followers.successor() is not None:
            return False
        members = self._members()
        if member.has_ended:  # only members with many steps of their own left go on
            return len(members) > 1 and not (member.serves or any(one.is_done for one in members.values()))
        return bool(members) or self.wants_keyframe

    def _misses_members(self) -> bool:
        latest = self._member.history.latest
        if latest is None:
            return False
        here = [self._ctx.me, latest.author, *self.followers.audience()]
        return any(peer not in here and self._ctx.can_take_part(peer) for peer in latest.members)

    def _members(self) -> Members:
        members = self.followers.members(self._ready())
        return {} if all(map(self._member.standings.has_failed, members)) else members

    # -- the next record -------------------------------------------------------------------------------

    def _publish(self) -> None:
        member = self._member
        followers = self.followers
        tip = member.history.tip
        before = self.collector.open.get(tip.round)
        if before is not None and before.is_inherited:
            before = None
        means, count = self._close(tip.round + 1 - member.overlap)

        seats = self._seats.of(self._members())
        members = seats.said
        behind = followers.behind()
        final = self._ending.rounds_so_far(members)
        is_complete = self._ending.is_complete(members, final)
        is_final = final > 0 or self._ending.is_due(members, is_anyone_behind=behind > 0)
        # A leader that hands over first closes its rounds, so that nothing is lost.
        hands_over = not is_final and followers.successor() is not None
        opens = members and followers.audience() and not (is_complete or hands_over)
        servers = len(followers.servers()) + member.serves
        slices = followers.slices(slice_rates(member, members, seats.waiting, servers)) if opens else ()

        served = min(max(0, behind - followers.is_kept), BEHIND_PER_SLICE * len(slices))
        weighed = len(members) - len(seats.waiting)
        unserved = len(seats.waiting) * is_crowded(len(members), weighed, followers.keepers)
        pace = pace_of(member, members.values(), servers, 2 * served - unserved, len(slices))
        if len(members) > 1:  # a new leader's first rounds are uneven, and the momentum follows this
            member.rounds.expect(pace.round_s)
        interval = self._interval(pace, count.effective_members)
        rate, momentum = checks.outer_step(member, count.effective_members, interval)
        has_ended = is_complete and not self.collector.open
        is_keyframe = self.wants_keyframe and not is_final  # the result is not rounded
        self._term = self._term or member.unique_digest()[:8]
        added = checks.added_work(member, tip.round + 1, count.examples)
        cycle_s = max(pace.round_s, member.rounds.round_s) * member.fragments
        record = Record(
            round=tip.round + 1,
            parent=tip.digest,
            means=means,
            rate=rate,
            momentum=momentum,
            work=tip.work + added,
            surplus=tip.surplus + (0 if final else self._surplus.of(added, cycle_s)),
            ended=member.goal if has_ended else 0,
            members=tuple(members),
            slices=slices,
            wait_s=self._wait_s(before, members, self._beside_backlog(pace, slices), is_final=is_final),
            deadline_s=min(pace.deadline_s * self.collector.patience, limits.longest_deadline_s(member)),
            step_s=pace.step_s,
            step=median_low([one.step for one in members.values()] or [0]),
            checked=self._replica.check[0],
            check=self._replica.check[1],
            wants_snapshot=is_keyframe and (weighed > WRITERS or not followers.is_kept),
            final=min(final + bool(slices and is_final), limits.ROUND_MAX),
            author=self._ctx.me,
            term=self._term,
            is_keyframe=is_keyframe,
            interval=interval,
            planned=min(round(limits.planned_speed(member) * pace.round_s * member.fragments), EXAMPLES_MAX),
            round_s=min(pace.round_s, WAIT_MAX_S),
            servers=followers.keepers,
            unproven=seats.bits(seats.unproven),
            waiting=seats.bits(seats.waiting),
            failing=seats.bits(seats.failing),
            **count._asdict(),
        )
        self._send(record, before, is_final=is_final)

    def _send(self, record: Record, before: OpenRound | None, *, is_final: bool) -> None:
        self.wants_keyframe = False
        self.collector.on_published(record.round)
        if record.slices:
            is_steady = before is not None and len(before.record.members) > 1
            self.collector.begin(record, before if is_steady else None, is_final=is_final)
        for peer in (self._ctx.me, *self.followers.audience()):
            self._out.send(peer, record)

    def _close(self, round_: int) -> tuple[tuple[Mean, ...], Count]:
        closed = self.collector.open.pop(round_, None)
        if closed is None:
            return (), Count()
        means = tuple(closed.means[one] for one in closed.record.slices if one in closed.means)
        count = self.tally.count(closed.record, means)
        if closed.is_final:  # the result is the members' mean, not a point ahead of it
            count = count._replace(effective_members=1)
        return means, count

    def _interval(self, pace: Pace, effective_members: int) -> float:
        """Return a cycle's share of the run."""
        member = self._member
        manifest = self._ctx.manifest
        run_steps = manifest.steps or manifest.swarm_steps / member.advancing(effective_members) or math.inf
        if not pace.step_s:
            return member.rule.interval / run_steps
        return min(max(0.0, member.rounds.round_s) * member.fragments / pace.step_s / run_steps, 1.0)

    def _beside_backlog(self, pace: Pace, slices: tuple[Slice, ...]) -> Pace:
        """Keep the slow pace of a few judges until their means are out, though more have slices now."""
        member = self._member
        closed = member.history.record(member.history.tip.round + 1 - member.overlap)
        if closed is None or not closed.waiting or len(closed.slices) >= len(slices):
            return pace
        return pace._replace(round_s=max(pace.round_s, closed.round_s))

    def _wait_s(self, before: OpenRound | None, members: Members, pace: Pace, *, is_final: bool) -> Seconds:
        """Return the time until the next round begins."""
        if before is None or not members:
            return 0.0
        is_lone = len(members) == 1
        if is_lone and (is_final or all(one.is_leaving for one in members.values())):
            return pace.least_s
        after_s = before.began - self._ctx.now
        if len(before.record.members) == 1 and not is_lone:  # a newcomer need not wait for slow lone rounds
            after_s = min(after_s, 0.0)
        # All would idle until a round that a budget has put off past the end.
        left_s = 0.0 if is_final else median_low(self.followers.left_s(*one) for one in members.items())
        wait_s = min(after_s + pace.round_s, max(left_s, after_s + pace.least_s))
        return min(max(wait_s, 0.0), limits.longest_wait_s(self._member))
