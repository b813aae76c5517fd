"""Reacts to what the replica finds while it applies records."""

from collections.abc import Callable

from p2ptrain.protocol.effects import Note
from p2ptrain.protocol.types import PeerId
from p2ptrain.strategies.diloco.history.audits import Audits
from p2ptrain.strategies.diloco.history.following import Following
from p2ptrain.strategies.diloco.history.states import State
from p2ptrain.strategies.diloco.messages import WRITERS, Mean, Record
from p2ptrain.strategies.diloco.rounds.auditor import Auditor, AuditResult
from p2ptrain.strategies.diloco.rounds.contributor import Contributor


class Watch:
    """The replica's `Listener`. `notify` is called with each record once it is in the weights."""

    def __init__(
        self,
        following: Following,
        contributor: Contributor,
        auditor: Auditor,
        notify: Callable[[Record], None],
    ) -> None:
        self._following = following
        self._member = following.member
        self._ctx = following.member.ctx
        self._contributor = contributor
        self._audits = Audits(following, auditor)
        self._notify = notify

    @property
    def _leader(self) -> PeerId | None:
        return self._following.followed

    def on_applying(self) -> None:
        member = self._member
        if self._leader and member.history.tip.round - member.history.applied.round <= member.fragments:
            member.out.send(self._leader, self._following.ready())

    def on_applied(self, record: Record) -> None:
        member = self._member
        is_current = member.history.tip.round - record.round <= 2 * member.overlap
        is_asked = record.wants_snapshot and is_current and self._ctx.me in record.weighed[-WRITERS:]
        if record.is_keyframe and (member.serves or record.author == self._ctx.me or is_asked):
            self._following.snapshots.write(lambda _: self._following.ask())  # a source from now on
        if record.is_keyframe and is_current:
            self._following.loss_reporter.on_keyframe(record.author)
        if is_current and len(record.members) > 1:
            self._audits.draw(record)
        if member.serves and is_current:
            member.pieces.drop_found()
        self._notify(record)

    def on_refused(self, verdict: AuditResult) -> None:
        self._contributor.forget()  # if most members went on, their history can still be replayed later
        self._following.replica.drop_unapplied()
        if self._leader:
            self._following.refuse("refused_round", f"a mean that is {verdict.name.lower()}")

    def on_lost(self, why: str) -> None:
        """Fetch the shared weights again. The history stays, with its work."""
        following = self._following
        leader = self._leader

        def on_reopened(_: bool) -> None:
            if leader is None:
                return following.seek()
            following.lost_track_of = leader
            return following.try_(following.upstream_for(leader))

        if following.state not in (State.OPENING, State.FINISHED):
            self._member.out.add(Note("left_history", {"reason": why}))
            following.open(following.replica.reopen, on_reopened)

    def on_suspicious(self, record: Record, mean: Mean) -> None:
        self._audits.begin(record, mean.slice.aggregator)
