"""Tests means: each cheaply, and a suspicious or random one by recomputing it from its contributions."""

from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import partial

from p2ptrain.coordination.contract import PeerMessage
from p2ptrain.protocol.effects import Accuse, Note
from p2ptrain.protocol.errors import Offence
from p2ptrain.protocol.inputs import Checked
from p2ptrain.protocol.messages import Piece
from p2ptrain.protocol.shared_effects import Aggregate, Screen
from p2ptrain.protocol.types import PeerId, Seconds, short
from p2ptrain.strategies.diloco.messages import Challenge, Contribution, Mean, Proof, Record, has_bit
from p2ptrain.strategies.diloco.rounds.schedule import UNLIKE_MAX
from p2ptrain.strategies.diloco.state.member import Member

ASK_AGAIN_S: Seconds = 2.0
ASKS = 5

AUDITS_MAX = 64


class AuditResult(Enum):
    RIGHT = auto()
    WRONG = auto()
    UNPROVEN = auto()
    """No proof came, or it holds too few contributions to outvote liars."""


@dataclass
class Audit:
    """The recomputation of one mean.

    opening: the record that opened the mean's round, with this `digest`.
    """

    opening: Record
    digest: bytes
    mean: Mean
    waiting: list[Callable[[AuditResult], None]]
    asks: int = 0
    parts: list[tuple[int, Piece]] = field(default_factory=list)
    unproven: tuple[int, ...] = ()
    missing: int = 0


class Auditor:
    def __init__(self, member: Member) -> None:
        self._member = member
        self._ctx = member.ctx
        self._out = member.out
        self._audits: dict[tuple[int, PeerId], Audit] = {}

    @property
    def is_busy(self) -> bool:
        return bool(self._audits)

    def screen(
        self,
        round_: int,
        mean: Mean,
        offered: int,
        then: Callable[[AuditResult], None],
        suspect: Callable[[], None] | None = None,
    ) -> None:
        """Test a mean that is stored here, and audit it only if it does not look honest.

        `offered` is the examples behind this member's own update, or 0. If `suspect` is given, a mean that is
        harmless passes, and that is called in place of the audit.
        """
        # The name alone is not enough: a leader could put it on any mean.
        if mean.slice.aggregator == self._ctx.me and mean.piece.blob in self._member.own_means:
            return then(AuditResult.RIGHT)

        def on_screened(reply: Checked | None) -> None:
            if reply is None or not (reply.has_passed or (suspect and reply.is_harmless)):
                return self.audit(round_, mean, then)
            if suspect and not reply.has_passed:
                suspect()
            return then(AuditResult.RIGHT)

        cosine = self._cosine(round_, mean, offered) if offered else None
        effect = Screen("", round_ % self._member.fragments, mean.slice.span, mean.piece.blob, cosine)
        return self._out.ask(effect, Checked, on_screened)

    def _cosine(self, round_: int, mean: Mean, offered: int) -> float:
        """Return the cosine of a mean and this member's update, were all updates unrelated.

        If the mean holds most members but not this one, their tests must do. Updates from different data
        can point anywhere.
        """
        opening = self._member.history.record(round_)
        me = self._ctx.me
        if opening is None or me not in opening.weighed or self._ctx.manifest.learns_from_all:
            return 0.0
        members = len(opening.weighed)
        held = int.from_bytes(mean.holds).bit_count()
        if not has_bit(mean.holds, opening.members.index(me)) and 2 * held > members:
            return 0.0
        # Fewer examples give an update less weight, and also less length.
        share = min(max(offered * held / max(1, mean.examples), 1 / UNLIKE_MAX), 1.0)
        return float(share**1.5 / members**0.5)

    def audit(self, round_: int, mean: Mean, then: Callable[[AuditResult], None]) -> None:
        """Recompute a mean that is stored here, and accuse its aggregator if it is wrong."""
        history = self._member.history
        key = (round_, mean.slice.aggregator)
        opening = history.record(round_)
        digest = history.digest(round_)
        if (running := self._audits.get(key)) and running.mean == mean:
            running.waiting.append(then)
        elif (
            running
            or opening is None
            or digest is None
            or len(self._audits) >= AUDITS_MAX
            or mean.slice not in opening.slices
        ):
            then(AuditResult.UNPROVEN)
        else:
            audit = self._audits[key] = Audit(opening, digest, mean, [then])
            self._ask(audit)

    def _ask(self, audit: Audit) -> None:
        aggregator = audit.mean.slice.aggregator
        if audit.parts:
            return
        # Silence is no offence: its uplink may have failed.
        if audit.asks >= ASKS or not self._ctx.is_available(aggregator):
            return self._end(audit, AuditResult.UNPROVEN)
        audit.asks += 1
        self._out.send(aggregator, Challenge(audit.opening.round))
        key = f"audit:{audit.opening.round}:{short(aggregator)}"
        self._out.after(key, max(ASK_AGAIN_S, audit.opening.deadline_s / ASKS), partial(self._ask, audit))

    def on_proof(self, incoming: PeerMessage, proof: Proof) -> None:
        member = self._member
        audit = self._audits.get((proof.round, incoming.sender))
        if audit is None or audit.parts:
            return
        opening = audit.opening
        index = audit.opening.slices.index(audit.mean.slice)
        given = {incoming.sender: (proof.examples, proof.update)}
        for signed in incoming.carried:
            one: Contribution = signed.message
            # Otherwise an aggregator could prove a mean with updates from another round or slice.
            if (one.digest, one.index) == (audit.digest, index):
                given.setdefault(signed.sender, (one.examples, one.update))
        found = [(peer, *given.get(peer, (0, None))) for peer in opening.weighed]
        parts = [(peer, max(1, examples), update) for peer, examples, update in found if update is not None]
        # A mean other than the aggregator's own may be the leader's lie, so nobody is accused.
        if proof.result != audit.mean.piece or not parts:
            return self._end(audit, AuditResult.UNPROVEN)
        if not all(member.fits(update, audit.mean.slice) for *_, update in parts):
            return self._end(audit, AuditResult.UNPROVEN)
        audit.parts = [(examples, update) for _, examples, update in parts]
        audit.unproven = opening.unproven_among([peer for peer, *_ in parts])
        audit.missing = len(parts)
        timeout_s = 4 * opening.deadline_s + 1
        then = partial(self._on_pulled, audit)
        for peer, _, update in parts:
            member.pieces.pull(update, [peer, incoming.sender], timeout_s, member.proof_rounds, then)

    def _on_pulled(self, audit: Audit, has_arrived: bool) -> None:
        if not has_arrived:
            return self._end(audit, AuditResult.UNPROVEN)
        audit.missing -= 1
        if audit.missing == 0:
            parts = tuple((examples, piece.blob) for examples, piece in audit.parts)
            fragment = audit.opening.round % self._member.fragments
            mean = audit.mean
            effect = Aggregate(
                "",
                fragment,
                mean.slice.span,
                parts,
                mean.piece.blob,
                planned=audit.opening.planned_examples,
                may_disagree=self._ctx.manifest.learns_from_all,
                unproven=audit.unproven,
            )
            self._out.ask(effect, Checked, partial(self._on_recomputed, audit))

    def _on_recomputed(self, audit: Audit, reply: Checked | None) -> None:
        aggregator = audit.mean.slice.aggregator
        round_ = audit.opening.round
        if reply is not None and not reply.has_passed:
            self._out.add(Note("wrong_mean", {"peer": short(aggregator), "round": round_}))
            self._out.add(
                Accuse(aggregator, Offence.BAD_WEIGHTS, "a mean that its contributions do not give")
            )
            return self._end(audit, AuditResult.WRONG)
        # A correct mean of a few accomplices proves nothing.
        has_majority = 2 * len(audit.parts) >= len(audit.opening.weighed)
        return self._end(audit, AuditResult.RIGHT if reply and has_majority else AuditResult.UNPROVEN)

    def _end(self, audit: Audit, verdict: AuditResult) -> None:
        key = audit.opening.round, audit.mean.slice.aggregator
        if self._audits.get(key) is audit:
            del self._audits[key]
            # A timer may still be set, and must not ask again.
            audit.asks = ASKS
            for then in audit.waiting:
                then(verdict)
