"""Opens and closes rounds for the members that follow this one. A leader without followers does nothing."""

import math
from collections.abc import Callable
from statistics import median_low

from p2ptrain._compat.rounds1.followers import FirstFollowers
from p2ptrain._compat.rounds1.messages import FirstReady, FirstRecord
from p2ptrain._compat.rounds1.replica import FirstReplica
from p2ptrain.protocol.types import PeerId, Seconds
from p2ptrain.strategies.diloco._messages import WAIT_MAX_S
from p2ptrain.strategies.diloco._rounds import schedule
from p2ptrain.strategies.diloco._rounds.auditor import Auditor
from p2ptrain.strategies.diloco._rounds.collector import AHEAD_MAX as AHEAD_MAX
from p2ptrain.strategies.diloco._rounds.collector import HOLD_MAX_S as HOLD_MAX_S
from p2ptrain.strategies.diloco._rounds.collector import INHERIT_S as INHERIT_S
from p2ptrain.strategies.diloco._rounds.collector import PATIENCE_MAX as PATIENCE_MAX
from p2ptrain.strategies.diloco._rounds.collector import Collector, OpenRound
from p2ptrain.strategies.diloco._state.member import Member

GATHER_S: Seconds = 2.5
"""A new leader waits this long for a better one, since two that both close a round split the history."""

STRAGGLE_S: Seconds = 10.0
"""It waits up to this much longer for the last round's members. They leave a lying leader one by one, and the
last to leave has the longest history."""

LONG_CYCLES, SOLO_CYCLES_MAX = 2, 7
"""Work of more than two cycles is too much for one update of 2 bits, so the leader first sends it alone.
Each such cycle halves what is left, and seven take less than half of the bytes of a snapshot."""

BEHIND_MAX = 4
"""Rounds slow down for at most this many members that catch up, or as many as take part."""

SETTLE_S: Seconds = 120.0
"""The end of a run waits this long at most, for members that catch up or have steps left."""


class Leader(Collector):
    """Args: `ready` describes this member as its followers describe themselves."""

    def __init__(
        self, member: Member, replica: FirstReplica, auditor: Auditor, ready: Callable[[], FirstReady]
    ) -> None:
        self.followers = FirstFollowers(member)
        super().__init__(member, auditor, self.followers, replica.offered, self._publish)
        self._replica, self._ready = replica, ready
        self._done_at = math.inf
        self.resign()

    def resign(self) -> None:
        self.clear()
        self.followers.clear()
        self.wants_snapshot = False
        self._gathers_until: Seconds = math.inf
        self._solo_rounds = 0

    @property
    def is_active(self) -> bool:
        return bool(self.open)

    def on_peer_down(self, peer: PeerId) -> None:
        # A connection can be replaced while its member stays.
        if not self._ctx.is_available(peer):
            self.on_left(peer)

    @property
    def long_work(self) -> int:
        """The examples trained on alone, rounded down so that two members can compare them; usually 0."""
        unit = math.ceil(LONG_CYCLES * self._member.cycle_examples)
        return self._member.unsent // unit * unit

    def start_if_due(self) -> None:
        """Open the first round once a follower has been able to take part for a while."""
        now, history = self._ctx.now, self._member.history
        claims = self._claims()
        has_ended = 0 < self._member.goal == history.tip.ended and any(one.is_done for one in claims.values())
        if self.open or has_ended or history.applied != history.tip or len(claims) == 1:
            self._gathers_until = math.inf
        elif self._gathers_until == math.inf:
            self._gathers_until = now + GATHER_S
        elif now >= self._gathers_until + STRAGGLE_S * self._misses_members():
            if self.long_work:
                cycles = 1 + math.ceil(math.log2(self._member.unsent / self._member.cycle_examples))
                self._solo_rounds = min(cycles, SOLO_CYCLES_MAX) * self._member.fragments
            else:
                self.inherit(claims)
            if history.tip.round + 1 - self._member.overlap not in self.open:
                self._publish()

    def _misses_members(self) -> bool:
        latest, here = self._member.history.latest, [self._ctx.me, *self.followers.audience()]
        others = latest.members[1:] if latest else ()  # its leader is the one that was left
        return any(peer not in here and self._ctx.can_take_part(peer) for peer in others)

    # -- the next record -----------------------------------------------------------------------------

    def _claims(self) -> dict[PeerId, FirstReady]:
        """Return what each member that can take part says of itself, in the order of the roster."""
        return {peer: self.followers.ready(peer) or self._ready() for peer in self.followers.roster()}

    def _publish(self) -> None:
        member, tip, now = self._member, self._member.history.tip, self._ctx.now
        before = self.open.get(tip.round)
        before = None if before and before.is_inherited else before
        closed = self.open.pop(tip.round + 1 - member.overlap, None)
        claims = self._claims()
        roster = list(claims)
        final = self._final_rounds(claims)
        is_last = final >= member.fragments
        goes_on, is_final = len(roster) > 1 and not is_last, final > 0 or self._is_over(claims)
        if goes_on and self._solo_rounds:
            self._solo_rounds, roster, is_final = self._solo_rounds - 1, roster[:1], False
        slices = self.followers.slices({peer: claims[peer].rate for peer in roster}) if goes_on else ()
        step_s = schedule.common_step_s([claims[peer].step_s for peer in roster])
        round_s, deadline_s = self._times(claims, roster, len(slices), step_s, is_final)
        if len(roster) > 1:  # a new leader's first rounds are uneven, and the momentum follows this
            member.round_s = member.round_s or round_s
        begins = before.began + round_s if before else now
        if before and not is_final:  # all would idle until a round that a budget has put off past the end
            least_s, _ = self._times(claims, roster, len(slices), step_s, is_final=True)
            begins = min(begins, max(member.work.done_at, before.began + least_s))
        wait_s = min(max(begins - now, 0.0), WAIT_MAX_S)
        means = [closed.means[one] for one in closed.record.slices if one in closed.means] if closed else []
        examples = median_low([mean.examples for mean in means] or [0])
        (checked, check), (rate, momentum) = self._replica.check, self._outer(closed, step_s)
        record = FirstRecord(
            round=tip.round + 1,
            parent=tip.digest,
            means=tuple(means),
            rate=rate,
            momentum=momentum,
            work=min(tip.work + examples // member.fragments, 2**53),
            ended=member.goal if is_last and not self.open else 0,
            members=tuple(roster),
            slices=slices,
            wait_s=wait_s,
            deadline_s=deadline_s,
            step_s=step_s,
            step=median_low(claims[peer].step for peer in roster),
            checked=checked,
            check=check,
            wants_snapshot=self.wants_snapshot,
            final=final + bool(slices and is_final),
        )
        self.wants_snapshot = False
        self.on_published(record.round)
        if slices:
            self.begin(record.as_record(), before, is_final=is_final)
        for peer in (self._ctx.me, *self.followers.audience()):
            self._out.send(peer, record)

    def _times(
        self,
        claims: dict[PeerId, FirstReady],
        roster: list[PeerId],
        slices: int,
        step_s: Seconds,
        is_final: bool,
    ) -> tuple[Seconds, Seconds]:
        """Return the least time from the last round's start to the next one's, and the latter's deadline."""
        member, plan = self._member, self._ctx.manifest.plan
        # Those that catch up need the old means too, or they would never arrive.
        behind = min(len(self.followers.audience()) + 1 - len(claims), max(BEHIND_MAX, len(claims)))
        size_bytes = schedule.sent_bytes(member.fragment_bytes, len(claims) + 2 * behind, slices)
        rate = schedule.usual([claims[peer].rate for peer in roster])
        round_s = size_bytes / (max(rate, schedule.USUAL_RATE) if is_final else rate) if rate else 0.0
        round_s = max(round_s, schedule.CYCLE_S_PER_MEMBER * len(roster) / member.fragments)
        if len(roster) > 1 and not is_final:
            # The plan's cycle is that of a large swarm. Fewer members send less in each.
            planned_s = plan.exchange_s * (1 - 1 / len(roster)) if plan else 0.0
            round_s = max(round_s, max(member.rule.interval * step_s, planned_s) / member.fragments)
        # A rate may be that of a budget, which delays rounds but does not slow their transfers.
        sending_s = member.overlap * size_bytes / max(rate, schedule.USUAL_RATE)
        return max(round_s, schedule.ROUND_MIN_S), min(
            2 * (sending_s + step_s + 1) * self.patience, WAIT_MAX_S
        )

    def _outer(self, closed: OpenRound | None, step_s: Seconds) -> tuple[float, float]:
        if closed is None or closed.is_final or not closed.means:
            return 1.0, 0.0  # the result is the members' mean, not a point ahead of it
        member, manifest = self._member, self._ctx.manifest
        held = median_low(int.from_bytes(mean.holds).bit_count() for mean in closed.means.values())
        members = max(1, min(held, len(closed.record.members)))
        interval = self._member.round_s * member.fragments / step_s if step_s else member.rule.interval
        steps = manifest.steps or manifest.swarm_steps / members or math.inf
        return member.rule.outer(members, interval, steps)

    def _final_rounds(self, claims: dict[PeerId, FirstReady]) -> int:
        """A last cycle goes on whoever comes or goes, unless the goal was raised or all had parted."""
        latest = self._member.history.latest
        if latest is None or latest.ended or self._solo_rounds:
            return 0
        done = sum(one.is_done for one in claims.values())
        # A liar could name a last cycle, resign, and then claim to be done.
        is_believed = latest.members[0] == self._ctx.me or self._member.is_near_end or 2 * done > len(claims)
        return latest.final if done and is_believed else 0

    def _is_over(self, claims: dict[PeerId, FirstReady]) -> bool:
        """End once most members are done: the few that are left would pull the result towards their own."""
        now, is_done = self._ctx.now, self._member.work.is_done
        if is_done and self._ctx.count.goal:
            return True
        is_most = 2 * sum(one.is_done for one in claims.values()) + is_done > len(claims)
        self._done_at = min(self._done_at, now) if is_most or is_done else math.inf
        is_anyone_behind = len(self.followers.audience()) + 1 > len(claims)
        return (is_most and not is_anyone_behind) or now > self._done_at + SETTLE_S
