"""Routes a member's events to the parts of a round, in a swarm whose manifest has `rounds` 1."""

import math
from collections.abc import Callable
from itertools import accumulate

from msgspec import Struct

from p2ptrain._compat.rounds1 import answers
from p2ptrain._compat.rounds1.contributor import FirstContributor
from p2ptrain._compat.rounds1.following import Following
from p2ptrain._compat.rounds1.messages import FirstBid, FirstReady, FirstRecord, Snapshot
from p2ptrain._compat.rounds1.snapshots import WRITERS
from p2ptrain.coordination.contract import Context, Event, PeerMessage
from p2ptrain.protocol import limits
from p2ptrain.protocol.effects import Effect
from p2ptrain.protocol.inputs import PeerDown, Pulled, PullFailed, TrainerReady
from p2ptrain.protocol.types import PeerId, Seconds, remember
from p2ptrain.strategies.diloco import _messages as messages
from p2ptrain.strategies.diloco._messages import Complaint, Record
from p2ptrain.strategies.diloco._rounds import schedule
from p2ptrain.strategies.diloco._rounds.aggregator import Aggregator
from p2ptrain.strategies.diloco._rounds.auditor import Auditor
from p2ptrain.strategies.diloco._state.member import Member, Rule

TICK_S: Seconds = 1.5

LONELY_S: Seconds = 20.0
"""A member without steps left looks this long for others to end the run with."""

AUDIT_CYCLES = 4
"""A member audits one mean in this many cycles, at a random time and of each aggregator in turn. That adds
2 % to the traffic."""


MEMORY_BYTES = limits.MEMORY_BYTES_MAX // 2
"""The last records go into checkpoints up to about this size, so that others can still replay them."""


class RoundsMemory(Struct, frozen=True):
    """State that survives a restart, beside the shared weights. See `Member`."""

    since: list[int]
    followed: int
    records: list[FirstRecord]
    moved: dict[int, bytes] = {}


class Rounds:
    """One member's rounds. `on_applied` is called with each record once it is in the weights."""

    def __init__(
        self, ctx: Context, rule: Rule, ready: TrainerReady, on_applied: Callable[[Record], None]
    ) -> None:
        member = self.member = Member.of(ctx, rule, ready)
        self._ctx, self._out, self._history, self._notify = ctx, member.out, member.history, on_applied
        self._contributor, self._aggregator = FirstContributor(member), Aggregator(member)
        self._auditor = Auditor(member)
        own = self._own = Following(
            member, self._contributor, self._auditor, self._take_part, self._on_applied
        )
        self._leader, self._replica = own.leader, own.replica
        self._has_stopped, self._alone_at = False, math.inf
        self._audited: dict[PeerId, int] = {}

    def start(self, memory: RoundsMemory | None) -> None:
        """Resume the checkpoint's history, or begin one."""
        if memory is None or len(memory.since) != self.member.fragments:
            self._own.begin_history(self.member.work.samples)
        else:
            member = self.member
            member.since, member.followed = memory.since, memory.followed
            member.moved = memory.moved
            self._own.resume([one.as_record() for one in memory.records])
        self._out.after("tick", TICK_S, self._on_tick)

    def memory(self) -> RoundsMemory:
        records = [FirstRecord.of(one) for one in reversed(self._history.records)]
        sizes = accumulate(
            120 * len(one.means) + 45 * len(one.slices) + 35 * len(one.members) + 150 for one in records
        )
        return RoundsMemory(
            self.member.since,
            self.member.followed,
            records[: sum(size <= MEMORY_BYTES for size in sizes)][::-1],
            self.member.moved,
        )

    def handle(self, event: Event | None) -> list[Effect]:
        """Handle an event, if any, and return the effects since the last call."""
        if self._has_stopped:  # members that have missed the last records still get them
            if isinstance(event, PeerMessage) and isinstance(event.message, FirstReady):
                answers.resend(self._own, event.sender, event.message)
            return self._out.drain()
        match event:
            case PeerMessage():
                self._on_peer_message(event)
            case Pulled() | PullFailed():
                self.member.pieces.on_pulled(event)
            case PeerDown():
                self._aggregator.on_peer_down(event.peer)
                self._leader.on_peer_down(event.peer)
                self._own.watch_leader()
            case _ if event is not None:
                self._out.deliver(event)
        while self._out.own and not self._has_stopped:
            self._on_peer_message(self._out.own.popleft())
        return self._out.drain()

    # -- the member's state --------------------------------------------------------------------------

    @property
    def record(self) -> Record | None:
        """The current round's record; None if this member is alone."""
        return self._own.record

    @property
    def is_catching_up(self) -> bool:
        """Whether steps would be lost now."""
        return self._own.is_catching_up

    @property
    def is_alone(self) -> bool:
        return self._own.election.other is None and not self._leader.followers.audience()

    @property
    def has_ended(self) -> bool:
        """Whether the shared weights are the result of the run."""
        applied, goal = self._history.applied, self.member.goal
        is_applied = self._replica.is_open and self._replica.check[0] == applied.round
        return is_applied and 0 < goal == applied.ended

    @property
    def has_gone_on(self) -> bool:
        """Whether the member has trained for long since its last round."""
        return self._leader.long_work > 0

    def stop_if_over(self) -> bool:
        """Stop a member without steps left, once the run has ended or nobody has come to end it with."""
        now = self._ctx.now
        self._alone_at = min(self._alone_at, now) if self.is_alone else now
        is_lonely = self.is_alone and (not self._ctx.active_partners() or now - self._alone_at > LONELY_S)
        self._has_stopped = self.has_ended or is_lonely
        return self._has_stopped

    @property
    def last_cycle_s(self) -> Seconds:
        """How long the last cycle will take, at least. It begins that early, or all would idle through it.

        The few steps that it misses have the lowest learning rate of the run.
        """
        latest, member = self._history.latest, self.member
        members = len(latest.members) if latest else 1
        size_bytes = member.fragments * schedule.sent_bytes(member.fragment_bytes, members, members)
        sending_s = size_bytes / max(self._contributor.rate, schedule.USUAL_RATE)
        return max(sending_s, schedule.CYCLE_S_PER_MEMBER * members)

    def describe(self) -> str:
        round_, digest = self._replica.check
        if self._own.testing is not None:
            return f"downloading the shared weights, {self._own.testing.snapshot.size_bytes / 1e6:,.0f} MB"
        if self._own.is_left_out:
            return f"catching up with the swarm, at round {round_:,}"
        is_shared = self.record is not None or self.has_ended
        return f"round {round_:,}, shared weights {digest.hex()[:8]}" if is_shared else ""

    def start_over(self, why: str) -> None:
        """Give up the leader, and begin a history of the local weights."""
        self._own.start_over(why)

    # -- events ----------------------------------------------------------------------------------------

    def _on_tick(self) -> None:
        self._out.after("tick", TICK_S, self._on_tick)
        self._own.on_tick()

    def _on_peer_message(self, incoming: PeerMessage) -> None:
        sender, message, own = incoming.sender, incoming.message, self._own
        if not self._replica.is_open or not (sender == self._ctx.me or self._ctx.trusts(sender)):
            return
        match message:
            case FirstRecord():
                own.on_record(sender, message.as_record())
            case FirstReady():
                answers.answer(own, sender, message)
            case FirstBid():
                own.on_bid(sender, message)
            case messages.Redirect():
                own.on_redirect(sender, message)
            case Snapshot():
                own.on_snapshot(sender, message)
            case messages.Contribution():
                self._aggregator.on_contribution(incoming, message)
            case messages.Aggregated():
                self._leader.on_aggregated(sender, message)
            case messages.Recall():
                self._aggregator.on_recall(sender, message)
            case messages.Challenge():
                self._aggregator.on_challenge(sender, message)
            case messages.Proof():
                self._auditor.on_proof(incoming, message)
            case Complaint() if self._leader.is_active and self._leader.followers.ready(sender):
                self._own.audit(self._history.record(message.round + self.member.overlap), message.aggregator)

    def _take_part(self, record: Record) -> None:
        self._aggregator.on_record(record)
        self._contributor.on_record(record)

    def _on_applied(self, record: Record) -> None:
        ctx, is_current = self._ctx, self._history.tip.round - record.round <= 2 * self.member.overlap
        if record.wants_snapshot and ctx.me in record.members[:WRITERS]:
            self._own.snapshots.write(record.members[:WRITERS])
        others = [mean.slice.aggregator for mean in record.means if mean.slice.aggregator != ctx.me]
        if is_current and others and ctx.rng.random() * AUDIT_CYCLES * max(self.member.fragments, 8) < 1:
            chosen = min(others, key=lambda peer: (self._audited.get(peer, 0), ctx.rng.random()))
            remember(self._audited, chosen, record.round, messages.MEMBERS_MAX)
            self._own.audit(record, chosen)
        self._notify(record)
