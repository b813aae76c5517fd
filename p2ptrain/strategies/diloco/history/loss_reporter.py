"""Measures the validation loss of a snapshot that the archiver wants to keep."""

import math

from p2ptrain.protocol.effects import Evaluate
from p2ptrain.protocol.inputs import Combined, Evaluated
from p2ptrain.protocol.shared_effects import ReadShared
from p2ptrain.protocol.types import SNAPSHOT, PeerId
from p2ptrain.strategies.diloco.messages import LossReport
from p2ptrain.strategies.diloco.state.member import Member


class LossReporter:
    """last: the digest of the last snapshot that was measured here, and its loss."""

    def __init__(self, member: Member) -> None:
        self._member = member
        self._is_requested = False
        self.last = b"", math.nan

    def request(self) -> None:
        """Have the loss of the next keyframe reported."""
        self._is_requested = True

    def on_keyframe(self, archiver: PeerId) -> None:
        """Evaluate the shared weights and report their loss, if that was requested.

        Call it before the next record is applied. That may still overtake it, by one fragment's step.
        """
        member = self._member
        if not self._is_requested or member.serves:
            return
        self._is_requested = False
        digest = member.label.position.digest

        def on_evaluated(reply: Evaluated | None) -> None:
            if reply is not None:
                self.report(archiver, digest, reply.losses[0])

        member.borrow_slot()
        member.out.ask(ReadShared("", SNAPSHOT), Combined, lambda _: None)
        member.out.ask(Evaluate("", (SNAPSHOT,)), Evaluated, on_evaluated)

    def report(self, archiver: PeerId, digest: bytes, loss: float) -> None:
        if math.isfinite(loss) and self._member.rank(archiver):
            self.last = digest, loss
            self._member.out.send(archiver, LossReport(digest, loss))
