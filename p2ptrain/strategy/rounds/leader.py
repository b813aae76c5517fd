"""Opens and closes rounds for the members that follow this one. A leader without followers does nothing."""

import math
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from statistics import median_low

from p2ptrain.protocol.types import PeerId, Seconds
from p2ptrain.strategy.rounds import schedule
from p2ptrain.strategy.rounds.auditor import Auditor, Verdict
from p2ptrain.strategy.rounds.followers import Followers
from p2ptrain.strategy.rounds.member import Member
from p2ptrain.strategy.rounds.messages import WAIT_MAX_S, Aggregated, Mean, Ready, Record, Slice
from p2ptrain.strategy.rounds.replica import Replica

GATHER_S: Seconds = 2.5
"""A new leader waits this long for a better one, since two that both close a round split the history."""

LONG_CYCLES, SOLO_CYCLES_MAX = 2, 5
"""Work of more than two cycles is too much for one update of 2 bits, so the leader first sends it alone.
Each such cycle leaves a third of what was left. Five take a third of the bytes of a snapshot."""

PATIENCE_MAX = 64.0
"""Deadlines grow by up to this factor while contributions arrive too late."""

SETTLE_MIN_S, SETTLE_SHARE = 30.0, 0.25
"""A leader without steps left waits for the others this long, or for this share of its running time."""


@dataclass
class OpenRound:
    """awaited: the slices that have no verdict yet, and whether their aggregator has answered."""

    record: Record
    began: Seconds
    awaited: dict[Slice, bool]
    is_final: bool
    means: dict[Slice, Mean] = field(default_factory=dict)
    examples: list[int] = field(default_factory=list)
    late: int = 0
    has_quorum: bool = False


class Leader:
    """Args: `ready` describes this member as its followers describe themselves."""

    def __init__(
        self, member: Member, replica: Replica, auditor: Auditor, ready: Callable[[], Ready]
    ) -> None:
        self._member, self._ctx, self._out = member, member.ctx, member.out
        self._replica, self._auditor, self._ready = replica, auditor, ready
        self._started, self._done_at = member.ctx.now, math.inf
        self._patience, self._round_s = 1.0, 0.0
        self.resign()

    def resign(self) -> None:
        self.followers = Followers(self._member)
        self.wants_snapshot = False
        self._open: OpenRound | None = None
        self._gathers_until: Seconds = math.inf
        self._solo_rounds = self._final_rounds = 0

    @property
    def is_active(self) -> bool:
        return self._open is not None

    @property
    def cycle_examples(self) -> float:
        """What this member trains on in a cycle."""
        member, step_s = self._member, self._member.work.step_s
        steps = self._round_s * member.fragments / step_s if step_s else 0.0
        return max(steps, member.rule.interval) * member.work.batch

    @property
    def long_work(self) -> int:
        """The examples trained on alone, rounded down so that two members can compare them; usually 0."""
        unit = math.ceil(LONG_CYCLES * self.cycle_examples)
        return self._member.unsent // unit * unit

    def start_if_due(self) -> None:
        """Open the first round once a follower has been able to take part for a while."""
        now, history = self._ctx.now, self._member.history
        if self._open or history.applied != history.tip or len(self.followers.roster()) == 1:
            self._gathers_until = math.inf
        elif self._gathers_until == math.inf:
            self._gathers_until = now + GATHER_S
        elif now >= self._gathers_until:
            if self.long_work:
                cycles = 1 + math.ceil(math.log(self._member.unsent / self.cycle_examples, 3))
                self._solo_rounds = min(cycles, SOLO_CYCLES_MAX) * self._member.fragments
            self._publish(None)

    # -- closing a round -----------------------------------------------------------------------------

    def on_aggregated(self, sender: PeerId, message: Aggregated) -> None:
        member, open_ = self._member, self._open
        if open_ is None or message.round != open_.record.round:
            return
        slice_ = next(
            (one for one, has in open_.awaited.items() if one.aggregator == sender and not has), None
        )
        if slice_ is None:
            return
        open_.awaited[slice_] = True
        open_.late += 2 * message.late >= len(open_.record.members)
        if message.result is None or not member.fits(message.result, slice_):
            return self._on_verdict(open_, slice_, None, 0, Verdict.UNPROVEN)
        mean = Mean(slice_, message.result, message.holds)
        judged = partial(self._on_verdict, open_, slice_, mean, message.examples)

        def on_pulled(has_arrived: bool) -> None:
            if has_arrived and open_ is self._open:
                self._auditor.screen(message.round, mean, self._replica.has_trained(message.round), judged)
            else:
                judged(Verdict.UNPROVEN)

        # A record names only means that the leader holds, so no aggregator can withhold one later.
        member.pieces.pull(mean.piece, [sender], open_.record.deadline_s + 1, member.proof_rounds, on_pulled)

    def on_peer_down(self, peer: PeerId) -> None:
        open_ = self._open
        if open_ is not None and not self._ctx.is_available(peer):
            for slice_ in [one for one in open_.awaited if one.aggregator == peer]:
                self._on_verdict(open_, slice_, None, 0, Verdict.UNPROVEN)

    def _on_verdict(
        self, open_: OpenRound, slice_: Slice, mean: Mean | None, examples: int, verdict: Verdict
    ) -> None:
        if open_ is not self._open or open_.awaited.pop(slice_, None) is None:
            return
        if mean is not None and verdict is Verdict.RIGHT:
            open_.means[slice_] = mean
            open_.examples.append(examples)
        if not open_.awaited:
            self._close(open_)
        elif not open_.has_quorum and 2 * len(open_.means) >= len(open_.record.slices):
            open_.has_quorum, spent_s = True, self._ctx.now - open_.began
            left_s = schedule.cut_off_s(spent_s, open_.record.deadline_s, 0.75) - spent_s
            self._out.after("close", left_s, partial(self._close, open_))

    def _close(self, open_: OpenRound) -> None:
        if open_ is not self._open:
            return
        slices = open_.record.slices
        is_hasty = 2 * (open_.late + sum(open_.awaited.values())) >= len(slices) or not open_.means
        self._patience = min(max(self._patience * (1.5 if is_hasty else 0.8), 1.0), PATIENCE_MAX)
        self.followers.judge(slices, open_.means)
        spent_s = min(self._ctx.now - open_.began + open_.record.wait_s, 4 * self._round_s or math.inf)
        self._round_s += (spent_s - self._round_s) * (0.25 if self._round_s else 1.0)
        self._final_rounds = self._final_rounds + 1 if open_.is_final else 0
        self._publish(open_)

    # -- the next record -----------------------------------------------------------------------------

    def _publish(self, closed: OpenRound | None) -> None:
        member, tip, now = self._member, self._member.history.tip, self._ctx.now
        roster = self.followers.roster()
        claims = {peer: self.followers.ready(peer) or self._ready() for peer in roster}
        has_ended = self._final_rounds >= member.fragments
        goes_on, is_final = len(roster) > 1 and not has_ended, self._is_over(claims)
        if goes_on and self._solo_rounds:
            self._solo_rounds, roster, is_final = self._solo_rounds - 1, roster[:1], False
        slices = self.followers.slices({peer: claims[peer].rate for peer in roster}) if goes_on else ()
        step_s = schedule.common_step_s([claims[peer].step_s for peer in roster])
        wait_s, deadline_s = self._times(closed, claims, roster, slices, step_s, is_final)
        means = [closed.means[one] for one in closed.record.slices if one in closed.means] if closed else []
        examples = median_low(closed.examples or [0]) if closed else 0
        checked, check = self._replica.check
        record = Record(
            round=tip.round + 1,
            parent=tip.digest,
            means=tuple(means),
            momentum=self._momentum(closed, step_s),
            work=min(tip.work + examples // member.fragments, 2**53),
            ended=member.goal if has_ended else 0,
            members=tuple(roster),
            slices=slices,
            wait_s=wait_s,
            deadline_s=deadline_s,
            step_s=step_s,
            step=median_low(claims[peer].step for peer in roster),
            checked=checked,
            check=check,
            wants_snapshot=self.wants_snapshot,
        )
        self.wants_snapshot, self._open = False, None
        self._final_rounds *= not has_ended
        if slices:
            self._open = OpenRound(record, now + wait_s, dict.fromkeys(slices, False), is_final)
            self._out.after("close", wait_s + 1.5 * deadline_s, partial(self._close, self._open))
        for peer in (self._ctx.me, *self.followers.audience()):
            self._out.send(peer, record)

    def _times(
        self,
        closed: OpenRound | None,
        claims: dict[PeerId, Ready],
        roster: list[PeerId],
        slices: tuple[Slice, ...],
        step_s: Seconds,
        is_final: bool,
    ) -> tuple[Seconds, Seconds]:
        """Return the wait and the deadline of the next round."""
        member, plan = self._member, self._ctx.manifest.plan
        size_bytes = schedule.sent_bytes(member.fragment_bytes, len(roster), len(slices))
        size_bytes *= max(1, len(claims) - len(roster))  # a solo round goes to every follower
        rate = schedule.usual([claims[peer].rate for peer in roster])
        round_s = schedule.ROUND_MIN_S if is_final else size_bytes / rate if rate else 0.0
        if len(roster) > 1 and not is_final:
            cycle_s = max(member.rule.interval * step_s, schedule.CYCLE_S_PER_MEMBER * len(roster))
            round_s = max(round_s, max(cycle_s, plan.exchange_s if plan else 0.0) / member.fragments)
        wait_s = closed.began + max(round_s, schedule.ROUND_MIN_S) - self._ctx.now if closed else 0.0
        # A rate may be that of a budget, which delays rounds but does not slow their transfers.
        sending_s = size_bytes / max(rate, schedule.USUAL_RATE)
        deadline_s = 2 * (sending_s + step_s + 1) * self._patience
        return min(max(wait_s, 0.0), WAIT_MAX_S), min(deadline_s, WAIT_MAX_S)

    def _momentum(self, closed: OpenRound | None, step_s: Seconds) -> float:
        if closed is None or closed.is_final or not closed.means:
            return 0.0  # the result is the members' mean, not a point ahead of it
        member, manifest = self._member, self._ctx.manifest
        held = median_low(int.from_bytes(mean.holds).bit_count() for mean in closed.means.values())
        members = max(1, min(held, len(closed.record.members)))
        interval = self._round_s * member.fragments / step_s if step_s else member.rule.interval
        steps = manifest.steps or manifest.swarm_steps / members or math.inf
        return member.rule.momentum(members, interval, steps)

    def _is_over(self, claims: dict[PeerId, Ready]) -> bool:
        now = self._ctx.now
        if not self._member.work.is_done:
            return False
        self._done_at = min(self._done_at, now)
        patience_s = max(SETTLE_MIN_S, SETTLE_SHARE * (self._done_at - self._started))
        is_common = bool(self._ctx.count.goal)
        return is_common or all(one.is_done for one in claims.values()) or now > self._done_at + patience_s
