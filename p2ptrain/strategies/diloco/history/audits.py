"""Chooses the means that a member recomputes: random ones, suspicious ones, and those complained of."""

from p2ptrain.protocol.types import PeerId, remember
from p2ptrain.strategies.diloco.history.following import Following
from p2ptrain.strategies.diloco.messages import MEMBERS_MAX, Complaint, Record
from p2ptrain.strategies.diloco.rounds.auditor import Auditor, AuditResult

AUDIT_CYCLES = 4
"""A member recomputes one mean in this many cycles, at a random time and of each aggregator in turn."""


class Audits:
    """Begins audits, and tells the leader of a wrong mean. `rounds/auditor.py` carries them out."""

    def __init__(self, following: Following, auditor: Auditor) -> None:
        self._following = following
        self._member = following.member
        self._ctx = following.member.ctx
        self._auditor = auditor
        self._audited: dict[PeerId, int] = {}

    def on_complaint(self, peer: PeerId, complaint: Complaint) -> None:
        """As the leader, audit a mean that a follower has found wrong."""
        leader = self._following.leader
        closing = self._member.history.record(complaint.round + self._member.overlap)
        if closing is not None and leader.is_active and peer in leader.followers:
            self.begin(closing, complaint.aggregator)

    def draw(self, record: Record) -> None:
        """Now and then, audit the mean of the aggregator whose last audit is the oldest."""
        rng = self._ctx.rng
        others = [mean.slice.aggregator for mean in record.means if mean.slice.aggregator != self._ctx.me]
        if others and rng.random() * AUDIT_CYCLES * max(self._member.fragments, 8) < 1:
            chosen = min(others, key=lambda peer: (self._audited.get(peer, 0), rng.random()))
            remember(self._audited, chosen, record.round, MEMBERS_MAX)
            self.begin(record, chosen)

    def begin(self, closing: Record, aggregator: PeerId) -> None:
        """Recompute one mean of a recent record, unless another audit is under way."""
        round_ = self._member.closed_by(closing)

        def complain(verdict: AuditResult) -> None:
            leader = self._following.followed
            if verdict is AuditResult.WRONG and leader:
                self._member.out.send(leader, Complaint(round_, aggregator))

        mean = next((one for one in closing.means if one.slice.aggregator == aggregator), None)
        if mean is not None and aggregator != self._ctx.me and not self._auditor.is_busy:
            self._auditor.audit(round_, mean, complain)
