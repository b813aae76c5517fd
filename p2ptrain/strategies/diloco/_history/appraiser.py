"""Measures the validation loss of a snapshot that the keeper wants to keep."""

import math

from p2ptrain.protocol.effects import Evaluate
from p2ptrain.protocol.inputs import Combined, Evaluated
from p2ptrain.protocol.shared_effects import ReadShared
from p2ptrain.protocol.types import SNAPSHOT, PeerId
from p2ptrain.strategies.diloco._messages import Appraisal
from p2ptrain.strategies.diloco._state.member import Member


class Appraiser:
    """is_asked: the keeper wants the loss of the next keyframe."""

    def __init__(self, member: Member) -> None:
        self._member = member
        self.is_asked = False

    def on_keyframe(self, keeper: PeerId) -> None:
        """Call it before the next record is applied. That may still overtake it, by one fragment's step."""
        member = self._member
        if not self.is_asked or member.serves:
            return
        self.is_asked = False
        digest = member.label.position.digest

        def on_evaluated(reply: Evaluated | None) -> None:
            if reply is not None:
                self.report(keeper, digest, reply.losses[0])

        member.has_borrowed_slot = True
        member.out.ask(ReadShared("", SNAPSHOT), Combined, lambda _: None)
        member.out.ask(Evaluate("", (SNAPSHOT,)), Evaluated, on_evaluated)

    def report(self, keeper: PeerId, digest: bytes, loss: float) -> None:
        if math.isfinite(loss) and self._member.rank(keeper):
            self._member.out.send(keeper, Appraisal(digest, loss))
