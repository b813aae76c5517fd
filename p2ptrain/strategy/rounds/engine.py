"""Routes a member's events to the parts of a round, and moves the member between histories."""

from collections.abc import Callable
from functools import partial
from itertools import accumulate

from msgspec import Struct

from p2ptrain.protocol import limits
from p2ptrain.protocol.effects import Effect, Note
from p2ptrain.protocol.inputs import PeerDown, Pulled, PullFailed, TrainerReady
from p2ptrain.protocol.types import PeerId, Seconds, remember, short
from p2ptrain.strategy.contract import Context, Event, Told
from p2ptrain.strategy.rounds import messages, schedule
from p2ptrain.strategy.rounds.aggregator import Aggregator
from p2ptrain.strategy.rounds.auditor import Auditor, Verdict
from p2ptrain.strategy.rounds.contributor import Contributor
from p2ptrain.strategy.rounds.election import Election
from p2ptrain.strategy.rounds.leader import Leader
from p2ptrain.strategy.rounds.member import Member, Rule
from p2ptrain.strategy.rounds.messages import Complaint, Mean, Position, Ready, Record, Redirect, Snapshot
from p2ptrain.strategy.rounds.replica import Replica
from p2ptrain.strategy.rounds.snapshots import WRITERS, Snapshots

TICK_S: Seconds = 1.5

SILENT_S: Seconds = 15.0
"""A leader is given up this long after its round must have closed. Coming back costs nothing."""

LEFT_OUT_S: Seconds = 900.0
"""A leader that keeps a member out of its rounds this long is given up too."""

RECORDS_AT_ONCE = 8

AUDIT_CYCLES = 4
"""A member audits one random mean in this many cycles, which adds 2 % to the traffic."""


MEMORY_BYTES = limits.MEMORY_BYTES_MAX // 2


class RoundsMemory(Struct, frozen=True):
    """State that survives a restart, beside the shared weights. See `Member`."""

    since: list[int]
    reached: int
    records: list[Record]


class Rounds:
    """One member's rounds. `on_applied` is called with each record once it is in the weights."""

    def __init__(
        self, ctx: Context, rule: Rule, ready: TrainerReady, on_applied: Callable[[Record], None]
    ) -> None:
        member = self.member = Member.of(ctx, rule, ready)
        self._ctx, self._out, self._history, self._tell = ctx, member.out, member.history, on_applied
        self._contributor, self._aggregator = Contributor(member), Aggregator(member)
        self._auditor, self._snapshots = Auditor(member), Snapshots(member)
        self._replica = Replica(member, self._contributor, self._auditor, self)
        self._leader = Leader(member, self._replica, self._auditor, self._ready)
        self._election = Election(member, lambda: self._leader.long_work, self._ask)
        self._testing: Snapshot | None = None
        self._early: dict[int, Record] = {}
        self._rewound: Position | None = None
        self._expected = 0
        self._included_at: Seconds = ctx.now
        self._is_opening = self._has_stopped = False

    def start(self, memory: RoundsMemory | None) -> None:
        """Resume the checkpoint's history, or begin one."""
        if memory is None or len(memory.since) != self.member.fragments:
            self._begin_history(self.member.work.samples)
        else:
            self.member.since, self.member.reached = memory.since, memory.reached
            self._replica.resume(memory.records, self._opening(self._look_around))
        self._out.after("tick", TICK_S, self._on_tick)

    def memory(self) -> RoundsMemory:
        records = self._history.records[::-1]
        sizes = accumulate(
            120 * len(one.means) + 45 * len(one.slices) + 35 * len(one.members) + 150 for one in records
        )
        return RoundsMemory(
            self.member.since,
            self.member.reached,
            records[: sum(size <= MEMORY_BYTES for size in sizes)][::-1],
        )

    def stop(self) -> None:
        """Leave the weights alone from now on. Members that have missed the last records still get them."""
        self._has_stopped = True

    def handle(self, event: Event | None) -> list[Effect]:
        """Handle an event, if any, and return the effects since the last call."""
        if self._has_stopped:
            if isinstance(event, Told) and isinstance(event.message, Ready):
                self._resend(event.sender, event.message)
            return self._out.take()
        match event:
            case Told():
                self._on_told(event)
            case Pulled() | PullFailed():
                self.member.pieces.on_pulled(event)
            case PeerDown():
                self._aggregator.on_peer_down(event.peer)
                self._leader.on_peer_down(event.peer)
                self._watch_leader()
            case _ if event is not None:
                self._out.deliver(event)
        while self._out.own and not self._has_stopped:
            self._on_told(self._out.own.popleft())
        return self._out.take()

    # -- the member's state --------------------------------------------------------------------------

    @property
    def record(self) -> Record | None:
        """The current round's record; None if this member is alone."""
        return self._history.latest if self._leader.is_active or not self._election.leads else None

    @property
    def is_catching_up(self) -> bool:
        """Whether the member is left out for so long that its steps would be lost."""
        record, history = self.record, self._history
        is_far = history.tip.round - history.applied.round > 2 * self.member.fragments
        return self._is_left_out and (
            is_far or record is None or len(record.members) in (1, messages.MEMBERS_MAX)
        )

    @property
    def _is_left_out(self) -> bool:
        record = self.record
        return not self._election.leads and (record is None or self._ctx.me not in record.members)

    @property
    def is_alone(self) -> bool:
        return self._election.other is None and not self._leader.followers.audience()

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

    @property
    def last_cycle_s(self) -> Seconds:
        """How long the last cycle will take, at least. It begins that early, or all would idle through it.

        The few steps that it misses have the lowest learning rate of the run.
        """
        members, member = len(self.record.members) if self.record else 1, self.member
        size_bytes = member.fragments * schedule.sent_bytes(member.fragment_bytes, members, members)
        sending_s = size_bytes / max(self._contributor.rate, schedule.USUAL_RATE)
        return max(sending_s, schedule.CYCLE_S_PER_MEMBER * members)

    def describe(self) -> str:
        round_, digest = self._replica.check
        if self._testing is not None:
            return f"downloading the shared weights, {self._testing.snapshot.size_bytes / 1e6:,.0f} MB"
        if self._is_left_out:
            return f"catching up with the swarm, at round {round_:,}"
        is_shared = self.record is not None or self.has_ended
        return f"round {round_:,}, shared weights {digest.hex()[:8]}" if is_shared else ""

    def start_over(self, why: str, *, shuns: bool = True) -> None:
        """Give up the leader, and begin a history of the local weights."""
        self._out.add(Note("left_history", {"reason": why}))
        self._leave(shuns=shuns)
        self._begin_history(self._history.applied.work)

    def _begin_history(self, work: int) -> None:
        self._replica.restart(Position(work=work), None, self._opening(self._look_around))

    def _opening(self, then: Callable[[], None]) -> Callable[[bool], None]:
        """Stop leading until the shared weights are set up, and return what to call then."""

        def on_opened(has_worked: bool) -> None:
            self._is_opening = False
            if has_worked:
                then()

        self._leader.resign()
        self._is_opening = True
        return on_opened

    def _ready(self, *, wants: bool = False) -> Ready:
        tip, work = self._history.tip, self.member.work
        rate, step_s = min(self._contributor.rate, 1e12), min(work.step_s, messages.WAIT_MAX_S)
        return Ready(
            tip.round,
            tip.digest,
            self._history.applied.round,
            wants,
            self._election.leads,
            rate,
            step_s,
            work.step,
            work.is_done,
        )

    def _ask(self) -> None:
        """Ask the leader or the candidate for the next records."""
        if other := self._election.other:
            self._expected = self._history.tip.round + RECORDS_AT_ONCE
            self._out.send(other, self._ready(wants=True))

    def _follow(self, leader: PeerId) -> None:
        self._leader.resign()
        self._election.follow(leader)
        self._replica.leader = leader
        self._included_at = self._ctx.now

    def _leave(self, *, shuns: bool = False) -> None:
        if not self._election.leads:
            self._replica.drop_unapplied()
        self._election.leave(shuns=shuns)
        self._testing, self._early = None, {}

    # -- time ------------------------------------------------------------------------------------------

    def _on_tick(self) -> None:
        election, now = self._election, self._ctx.now
        self._out.after("tick", TICK_S, self._on_tick)
        if self._ctx.paused:
            self._leader.resign()
            return self._leave()
        if not self._replica.is_open:
            return None if self._is_opening else self._begin_history(self._history.applied.work)
        self._replica.advance()
        self._watch_leader()
        record = self.record
        if election.other is None:
            self._leader.start_if_due()
            return self._look_around()
        usual_s = record.wait_s + record.deadline_s / 2 if record and not election.leads else 0.0
        if self._testing is not None:
            self._out.send(election.other, self._ready())  # so that the run does not end without it
        elif self._is_left_out or now - election.heard >= usual_s:
            self._ask()
        return None

    def _watch_leader(self) -> None:
        election, record, now = self._election, self.record, self._ctx.now
        if election.other is None:
            return
        allowed_s = SILENT_S + (record.wait_s + 1.5 * record.deadline_s if record else 0.0)
        is_silent = self._testing is None and now - max(election.heard, self._replica.moved_at) > allowed_s
        is_left_out = self._is_left_out and now - self._included_at > LEFT_OUT_S + 8 * allowed_s
        if is_silent or is_left_out or not election.accepts(election.other):
            self._leave(shuns=is_left_out)
            self._look_around()

    def _look_around(self) -> None:
        if self._replica.is_open and self._election.other is None and not self._ctx.paused:
            self._election.look_around(self._leader.followers.audience(), is_active=self._leader.is_active)

    # -- messages ------------------------------------------------------------------------------------

    def _on_told(self, told: Told) -> None:
        sender, message, election = told.sender, told.message, self._election
        if not self._replica.is_open or not (sender == self._ctx.me or self._ctx.trusts(sender)):
            return
        match message:
            case Record():
                self._on_record(sender, message)
            case Ready():
                self._on_ready(sender, message)
            case messages.Contribution():
                self._aggregator.on_contribution(told, message)
            case messages.Aggregated():
                self._leader.on_aggregated(sender, message)
            case messages.Bid():
                self._leader.on_left(sender)
                if sender == election.leader:  # it has restarted, or lost this member
                    self._leave()
                election.on_bid(sender, message, is_active=self._leader.is_active)
            case Redirect():
                if sender == election.other:
                    self._leave()
                election.on_redirect(message)
            case Snapshot() if sender == election.candidate and self._testing is None:
                self._on_snapshot(sender, message)
            case messages.Challenge():
                self._aggregator.on_challenge(sender, message)
            case messages.Proof():
                self._auditor.on_proof(told, message)
            case Complaint() if self._leader.is_active and self._leader.followers.ready(sender):
                self._audit(self._history.record(message.round + self.member.overlap), message.aggregator)

    def _on_record(self, sender: PeerId, record: Record) -> None:
        election, history = self._election, self._history
        # A leader with rounds of its own changes history only for a snapshot that it has tested.
        is_tried = sender == election.candidate and not self._leader.is_active and self._testing is None
        if not (sender == election.leader or is_tried) or record.round <= history.tip.round:
            return
        if not record.is_sound or not all(self.member.fits(mean.piece, mean.slice) for mean in record.means):
            return
        remember(self._early, record.round, record, 2 * RECORDS_AT_ONCE)
        election.newest = max(election.newest, record.round)
        while (next_ := self._early.pop(history.tip.round + 1, None)) and history.is_extended_by(next_):
            if sender != election.leader:
                self._follow(sender)
            self._add(next_)
        if sender != self._ctx.me and history.tip.round >= self._expected and self._early:
            self._ask()
        self._replica.advance()
        self._leader.go_on()

    def _add(self, record: Record) -> None:
        election, history, ctx = self._election, self._history, self._ctx
        history.add(record)
        election.on_members(record.members)
        election.heard = ctx.now
        if ctx.me in record.members or history.tip.round - history.applied.round > self.member.fragments:
            self._included_at = ctx.now
        if history.tip.round == self._expected < election.newest:
            self._ask()
        is_recent = record.round > election.newest - self.member.overlap
        if record.members[0] == election.leader and (election.leads or is_recent):
            self._aggregator.on_record(record)
            self._contributor.on_record(record)

    def _on_ready(self, sender: PeerId, ready: Ready) -> None:
        leader, history, other = self._leader, self._history, self._election.other
        if other is not None and not leader.is_active:
            return self._out.send(sender, Redirect(other))
        is_linked = history.digest(ready.round) == ready.digest
        if not leader.followers.hear(sender, ready, is_linked=is_linked):
            return None
        if is_linked:
            self._resend(sender, ready)
            return leader.start_if_due()
        if not ready.is_trying:
            return self._election.bid_to(sender)
        if not ready.wants:
            return None
        if not leader.is_active and leader.long_work:  # its shared weights are far behind its local ones
            return self._begin_history(history.tip.work + self.member.unsent)
        if offer := self._snapshots.offer:
            return self._out.send(sender, offer)
        if leader.is_active:
            latest = history.latest
            leader.wants_snapshot = not (self._snapshots.is_writing or (latest and latest.wants_snapshot))
            return None
        return self._snapshots.write((self._ctx.me,))

    def _resend(self, peer: PeerId, ready: Ready) -> None:
        if ready.wants and self._history.digest(ready.round) == ready.digest:
            for round_ in range(ready.round + 1, ready.round + 1 + RECORDS_AT_ONCE):
                if record := self._history.record(round_):
                    self._out.send(peer, record)

    def _on_snapshot(self, leader: PeerId, offer: Snapshot) -> None:
        """The histories differ. Perhaps only their last records do, so go back before any download."""
        if (
            self._leader.is_active
            or self._history.applied == self._rewound
            or not self._history.applied.round
        ):
            self._testing = offer
            return self._snapshots.test(leader, offer, partial(self._on_tested, leader, offer))
        return self._rewind()

    def _rewind(self) -> None:
        def on_rewound() -> None:
            self._rewound = self._history.applied
            self._ask()

        self._replica.rewind(self._opening(on_rewound))

    def _on_tested(self, leader: PeerId, offer: Snapshot, is_good: bool) -> None:
        def on_taken() -> None:
            self._out.add(Note("caught_up", {"from": short(leader), "round": offer.position.round}))
            self._follow(leader)
            self._ask()

        if offer is self._testing:
            self._leave(shuns=not is_good)
            if is_good:
                self._replica.restart(offer.position, offer.snapshot, self._opening(on_taken))
        self.member.pieces.drop(offer.snapshot.blob)

    # -- the replica's news ----------------------------------------------------------------------------

    def on_applied(self, record: Record) -> None:
        ctx, is_current = self._ctx, self._history.tip.round - record.round <= 2 * self.member.overlap
        if record.wants_snapshot and ctx.me in record.members[:WRITERS]:
            self._snapshots.write(record.members[:WRITERS])
        if (
            is_current
            and record.means
            and ctx.rng.random() * AUDIT_CYCLES * max(self.member.fragments, 8) < 1
        ):
            self._audit(record, ctx.rng.choice(record.means).slice.aggregator)
        self._tell(record)

    def on_refused(self, verdict: Verdict) -> None:
        self._out.add(
            Note("refused_round", {"leader": short(self._election.leader), "mean": verdict.name.lower()})
        )
        self._contributor.forget()  # if most members went on, their history can still be replayed later
        self._leave(shuns=True)
        self._look_around()

    def on_suspicious(self, record: Record, mean: Mean) -> None:
        self._audit(record, mean.slice.aggregator)

    def on_applying(self) -> None:
        if (
            not self._election.leads
            and self._history.tip.round - self._history.applied.round <= self.member.fragments
        ):
            self._out.send(self._election.leader, self._ready())

    def on_lost(self, why: str) -> None:
        self.start_over(why, shuns=False)

    def _audit(self, closing: Record | None, aggregator: PeerId) -> None:
        """Recompute one mean of a recent record, and tell the leader if it is wrong."""
        if closing is None or aggregator == self._ctx.me or self._auditor.is_busy:
            return

        def complain(verdict: Verdict) -> None:
            if verdict is Verdict.WRONG and not self._election.leads:
                self._out.send(self._election.leader, Complaint(self.member.closed_by(closing), aggregator))

        for mean in closing.means:
            if mean.slice.aggregator == aggregator:
                self._auditor.audit(self.member.closed_by(closing), mean, complain)
