"""Keeps a member on the best history: takes its leader's records, and changes leader or history."""

from collections.abc import Callable, Sequence
from functools import partial

from p2ptrain._compat.rounds1.contributor import FirstContributor
from p2ptrain._compat.rounds1.election import Election
from p2ptrain._compat.rounds1.leader import Leader
from p2ptrain._compat.rounds1.messages import FirstBid, FirstReady, Snapshot
from p2ptrain._compat.rounds1.replica import FirstReplica
from p2ptrain._compat.rounds1.snapshots import ROUND_MAX, Snapshots
from p2ptrain.protocol.effects import Note
from p2ptrain.protocol.types import PeerId, Seconds, remember, short
from p2ptrain.strategies.diloco import _messages as messages
from p2ptrain.strategies.diloco._messages import Complaint, Mean, Position, Record, Redirect
from p2ptrain.strategies.diloco._rounds.auditor import Auditor, Verdict
from p2ptrain.strategies.diloco._state.member import Member

SILENT_S: Seconds = 15.0
"""A leader is given up this long after its round must have closed. Coming back costs nothing."""

LEFT_OUT_S: Seconds = 900.0
"""A leader that keeps a member out of its rounds this long is given up too."""

RECORDS_AT_ONCE = 8


class Following:
    """A member that follows nobody follows its own `leader`.

    `take_part` is called with each record whose round is still open, and `on_applied` with each that is in
    the weights. `testing` is the snapshot that is being downloaded or evaluated.
    """

    def __init__(
        self,
        member: Member,
        contributor: FirstContributor,
        auditor: Auditor,
        take_part: Callable[[Record], None],
        on_applied: Callable[[Record], None],
    ) -> None:
        self.member, self._ctx, self._out, self._history = member, member.ctx, member.out, member.history
        self._contributor, self._auditor = contributor, auditor
        self._take_part, self._on_applied = take_part, on_applied
        self.snapshots = Snapshots(member)
        self.replica = FirstReplica(member, contributor, auditor, self)
        self.leader = Leader(member, self.replica, auditor, self._ready)
        self.election = Election(member, lambda: self.leader.long_work, self._ask)
        self.testing: Snapshot | None = None
        self._early: dict[int, Record] = {}
        self._rewound: Position | None = None
        self._expected = 0
        self._included_at: Seconds = member.ctx.now
        self._is_opening = False

    @property
    def record(self) -> Record | None:
        """The current round's record; None if this member is alone."""
        return self._history.latest if self.leader.is_active or not self.election.leads else None

    @property
    def is_catching_up(self) -> bool:
        """Whether the member is left out for so long that its steps would be lost."""
        record, history = self.record, self._history
        is_far = history.tip.round - history.applied.round > 2 * self.member.fragments
        return self.is_left_out and (
            is_far or record is None or len(record.members) in (1, messages.MEMBERS_MAX)
        )

    @property
    def is_left_out(self) -> bool:
        record = self.record
        return not self.election.leads and (record is None or self._ctx.me not in record.members)

    # -- leaders ---------------------------------------------------------------------------------------

    def on_tick(self) -> None:
        election, now = self.election, self._ctx.now
        if self._ctx.paused:
            self.leader.resign()
            return self._leave()
        if not self.replica.is_open:
            return None if self._is_opening else self.begin_history(self._history.applied.work)
        self.replica.advance()
        self.watch_leader()
        record = self.record
        if election.other is None:
            if self._history.tip.round > ROUND_MAX:
                return self.on_lost("an earlier leader has invented its rounds")
            self.leader.go_on()
            self.leader.start_if_due()
            return self._send_bids()
        usual_s = record.wait_s + record.deadline_s / 2 if record and not election.leads else 0.0
        if self.testing is not None:
            self._out.send(election.other, self._ready())  # so that the run does not end without it
        elif self.is_left_out or now - election.heard >= usual_s:
            self._ask()
        return None

    def on_bid(self, sender: PeerId, bid: FirstBid) -> None:
        self.leader.on_left(sender)
        if sender == self.election.leader:  # it has restarted, or lost this member
            self._leave()
        self.election.on_bid(sender, bid, is_active=self.leader.is_active)

    def on_redirect(self, sender: PeerId, redirect: Redirect) -> None:
        if sender == self.election.other:
            self._leave()
        self.election.on_redirect(redirect)

    def watch_leader(self) -> None:
        election, record, now = self.election, self.record, self._ctx.now
        if election.other is None:
            return
        allowed_s = SILENT_S + (record.wait_s + 1.5 * record.deadline_s if record else 0.0)
        is_silent = self.testing is None and now - max(election.heard, self.replica.moved_at) > allowed_s
        is_left_out = self.is_left_out and now - self._included_at > LEFT_OUT_S + 8 * allowed_s
        if is_silent or is_left_out or not election.accepts(election.other):
            self._leave(shuns=is_left_out)
            self._send_bids()

    def _send_bids(self) -> None:
        if self.replica.is_open and self.election.other is None and not self._ctx.paused:
            self.election.send_bids(self.leader.followers.audience(), is_active=self.leader.is_active)

    def _follow(self, leader: PeerId) -> None:
        self.leader.resign()
        self.election.follow(leader)
        self.replica.leader = leader
        self._included_at = self._ctx.now

    def _leave(self, *, shuns: bool = False) -> None:
        if not self.election.leads:
            self.replica.drop_unapplied()
        self.election.leave(shuns=shuns)
        self.testing, self._early = None, {}

    # -- records ---------------------------------------------------------------------------------------

    def _ready(self, *, wants: bool = False) -> FirstReady:
        tip, work = self._history.tip, self.member.work
        rate, step_s = min(self._contributor.rate, 1e12), min(work.step_s, messages.WAIT_MAX_S)
        return FirstReady(
            tip.round,
            tip.digest,
            self._history.applied.round,
            wants,
            self.election.leads,
            rate,
            step_s,
            work.step,
            work.is_done,
        )

    def _ask(self) -> None:
        """Ask the leader or the candidate for the next records."""
        if other := self.election.other:
            self._expected = self._history.tip.round + RECORDS_AT_ONCE
            self._out.send(other, self._ready(wants=True))

    def on_record(self, sender: PeerId, record: Record) -> None:
        election, history = self.election, self._history
        # A leader with rounds of its own changes history only for a snapshot that it has tested.
        is_tried = sender == election.candidate and not self.leader.is_active and self.testing is None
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
        self.replica.advance()
        self.leader.go_on()

    def _add(self, record: Record) -> None:
        election, history, ctx = self.election, self._history, self._ctx
        history.add(record)
        election.on_members(record.members)
        election.heard = ctx.now
        if not election.leads:
            self.member.followed = self.member.work.samples
        if ctx.me in record.members or history.tip.round - history.applied.round > self.member.fragments:
            self._included_at = ctx.now
        if history.tip.round == self._expected < election.newest:
            self._ask()
        is_recent = record.round > election.newest - self.member.overlap
        if record.members[0] == election.leader and (election.leads or is_recent):
            self._take_part(record)

    def on_applying(self) -> None:
        if (
            not self.election.leads
            and self._history.tip.round - self._history.applied.round <= self.member.fragments
        ):
            self._out.send(self.election.leader, self._ready())

    def on_applied(self, record: Record) -> None:
        self._on_applied(record)

    def on_refused(self, verdict: Verdict) -> None:
        self._out.add(
            Note("refused_round", {"leader": short(self.election.leader), "mean": verdict.name.lower()})
        )
        self._contributor.forget()  # if most members went on, their history can still be replayed later
        self._leave(shuns=True)
        self._send_bids()

    def on_suspicious(self, record: Record, mean: Mean) -> None:
        self.audit(record, mean.slice.aggregator)

    def audit(self, closing: Record | None, aggregator: PeerId) -> None:
        """Recompute one mean of a recent record, and tell the leader if it is wrong."""
        if closing is None or aggregator == self._ctx.me or self._auditor.is_busy:
            return

        def complain(verdict: Verdict) -> None:
            if verdict is Verdict.WRONG and not self.election.leads:
                self._out.send(self.election.leader, Complaint(self.member.closed_by(closing), aggregator))

        for mean in closing.means:
            if mean.slice.aggregator == aggregator:
                self._auditor.audit(self.member.closed_by(closing), mean, complain)

    def on_lost(self, why: str) -> None:
        self.start_over(why, shuns=False)

    # -- histories -------------------------------------------------------------------------------------

    def resume(self, records: Sequence[Record]) -> None:
        self.replica.resume(records, self._opening(self._send_bids))

    def start_over(self, why: str, *, shuns: bool = True) -> None:
        """Give up the leader, and begin a history of the local weights."""
        self._out.add(Note("left_history", {"reason": why}))
        self._leave(shuns=shuns)
        self.begin_history(self._history.applied.work)

    def begin_history(self, work: int) -> None:
        work = min(work, 2**53)  # a leader may have claimed the most that a `Position` holds
        self.replica.restart(Position(work=work), None, self._opening(self._send_bids))

    def _opening(self, then: Callable[[], None]) -> Callable[[bool], None]:
        """Stop leading until the shared weights are set up, and return what to call then."""

        def on_opened(has_worked: bool) -> None:
            self._is_opening = False
            if has_worked:
                then()

        self.leader.resign()
        self._is_opening = True
        return on_opened

    def on_snapshot(self, leader: PeerId, offer: Snapshot) -> None:
        """The histories differ. Perhaps only their last records do, so go back before any download."""
        if leader != self.election.candidate or self.testing is not None:
            return None
        if self.leader.is_active or self._history.applied == self._rewound or not self._history.applied.round:
            self.testing = offer
            return self.snapshots.test(leader, offer, partial(self._on_tested, leader, offer))
        return self._rewind()

    def _rewind(self) -> None:
        def on_rewound() -> None:
            self._rewound = self._history.applied
            self._ask()

        self.replica.rewind(self._opening(on_rewound))

    def _on_tested(self, leader: PeerId, offer: Snapshot, is_good: bool) -> None:
        def on_taken() -> None:
            self._out.add(Note("caught_up", {"from": short(leader), "round": offer.position.round}))
            self._follow(leader)
            self._ask()

        if offer is self.testing:
            self._leave(shuns=not is_good)
            if is_good:
                self.replica.restart(offer.position, offer.snapshot, self._opening(on_taken))
        self.member.pieces.drop(offer.snapshot.blob)
