"""Reacts to what the replica finds while it applies records, and has some means recomputed."""

from collections.abc import Callable

from p2ptrain.protocol.effects import Note
from p2ptrain.protocol.types import PeerId, remember
from p2ptrain.strategies.diloco._history.following import Following
from p2ptrain.strategies.diloco._history.states import State
from p2ptrain.strategies.diloco._messages import MEMBERS_MAX, Complaint, Mean, Record
from p2ptrain.strategies.diloco._rounds.auditor import Auditor, Verdict
from p2ptrain.strategies.diloco._rounds.contributor import Contributor
from p2ptrain.strategies.diloco._state.member import Member

WRITERS = 8
"""Without a server, the most senior members write a snapshot too. It is the same on all."""

AUDIT_CYCLES = 4
"""A member recomputes one mean in this many cycles, at a random time and of each aggregator in turn."""


class Watch:
    """The replica's `Listener`. `notify` is called with each record once it is in the weights."""

    own: Following

    def __init__(
        self, member: Member, contributor: Contributor, auditor: Auditor, notify: Callable[[Record], None]
    ) -> None:
        self._member = member
        self._ctx = member.ctx
        self._contributor = contributor
        self._auditor = auditor
        self._notify = notify
        self._audited: dict[PeerId, int] = {}

    @property
    def _leader(self) -> PeerId | None:
        return self.own.other if self.own.state is State.FOLLOWING else None

    def on_applying(self) -> None:
        member = self._member
        if self._leader and member.history.tip.round - member.history.applied.round <= member.fragments:
            member.out.send(self._leader, self.own.ready())

    def on_applied(self, record: Record) -> None:
        member = self._member
        is_current = member.history.tip.round - record.round <= 2 * member.overlap
        is_asked = record.wants_snapshot and is_current and self._ctx.me in record.members[:WRITERS]
        if record.is_keyframe and (member.serves or record.author == self._ctx.me or is_asked):
            self.own.snapshots.write()
        if record.is_keyframe and is_current:
            self.own.appraiser.on_keyframe(record.author)
        if is_current and len(record.members) > 1:
            self._audit_at_random(record)
        if member.serves and is_current:
            member.pieces.drop_found()
        self._notify(record)

    def on_refused(self, verdict: Verdict) -> None:
        self._contributor.forget()  # if most members went on, their history can still be replayed later
        self.own.replica.drop_unapplied()
        if self._leader:
            self.own.refuse("refused_round", f"a mean that is {verdict.name.lower()}")

    def on_lost(self, why: str) -> None:
        """The history stays, with its work. The member only needs the weights again."""
        own = self.own
        leader = self._leader

        def on_reopened(_: bool) -> None:
            if leader is None:
                return own.seek()
            own.lost_track_of = leader
            return own.try_(own.tie_to(leader))

        if own.state not in (State.OPENING, State.FINISHED):
            self._member.out.add(Note("left_history", {"reason": why}))
            own.open(own.replica.reopen, on_reopened)

    # -- audits ----------------------------------------------------------------------------------------

    def on_suspicious(self, record: Record, mean: Mean) -> None:
        self._audit(record, mean.slice.aggregator)

    def on_complaint(self, peer: PeerId, complaint: Complaint) -> None:
        closing = self._member.history.record(complaint.round + self._member.overlap)
        if closing is not None and self.own.leader.is_active and peer in self.own.leader.followers:
            self._audit(closing, complaint.aggregator)

    def _audit_at_random(self, record: Record) -> None:
        rng = self._ctx.rng
        others = [mean.slice.aggregator for mean in record.means if mean.slice.aggregator != self._ctx.me]
        if others and rng.random() * AUDIT_CYCLES * max(self._member.fragments, 8) < 1:
            chosen = min(others, key=lambda peer: (self._audited.get(peer, 0), rng.random()))
            remember(self._audited, chosen, record.round, MEMBERS_MAX)
            self._audit(record, chosen)

    def _audit(self, closing: Record, aggregator: PeerId) -> None:
        """Recompute one mean of a recent record, and tell the leader if it is wrong."""
        round_ = self._member.closed_by(closing)

        def complain(verdict: Verdict) -> None:
            if verdict is Verdict.WRONG and self._leader:
                self._member.out.send(self._leader, Complaint(round_, aggregator))

        mean = next((one for one in closing.means if one.slice.aggregator == aggregator), None)
        if mean is not None and aggregator != self._ctx.me and not self._auditor.is_busy:
            self._auditor.audit(round_, mean, complain)
