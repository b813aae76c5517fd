"""The ending of a task with `best_by`: the weights that are best by that metric, whatever their loss.

The trainer keeps the best that it has evaluated in the slot `CHOSEN`.
"""

import math

from p2ptrain.coordination.comparison import Metrics
from p2ptrain.coordination.decline import is_clearly_worse
from p2ptrain.node.ending.best import BestEnding
from p2ptrain.node.ending.last import work_in
from p2ptrain.node.ending.rivals import Rival
from p2ptrain.node.ending.settling import Choice, Step
from p2ptrain.node.ending.weight_evaluator import UNUSABLE
from p2ptrain.protocol.effects import Effect, Finish
from p2ptrain.protocol.experiment import merit
from p2ptrain.protocol.messages import Candidate, Offer, Piece
from p2ptrain.protocol.types import CHOSEN, Ref


class MetricEnding(BestEnding):
    """Each member nominates its best weights, and the chooser measures the others' on its own data."""

    def _clear(self, finish: Finish) -> None:
        super()._clear(finish)
        self._must_write_chosen = True
        self._chosen: Piece | None = None

    def _merit(self, ref: Ref) -> float:
        usual, own = self._evaluator.peer_metrics[ref], self._evaluator.metrics.get(ref, {})
        return merit(self._ctx.manifest.best_by, usual.loss, usual.accuracy, own)

    def _nominate(self) -> Step:
        evaluator = self._evaluator
        if effects := evaluator.evaluate(self._last_ref):
            return effects
        if self._must_write_chosen:
            self._must_write_chosen = False
            return evaluator.publish(CHOSEN, self._on_chosen)
        chosen, self._nominated = self._chosen, []
        if chosen is not None and (effects := evaluator.evaluate(chosen.blob)):
            return effects
        if chosen is None or self._merit(chosen.blob) <= self._merit(self._last_ref):
            self._nominated = [self._last]
            return None
        offer = Offer(chosen.blob, chosen.size_bytes, evaluator.peer_metrics[chosen.blob].loss)
        candidate = Candidate(offer, False, work_in(self._ctx, self._run.step))
        self._nominated = [Choice(chosen.blob, candidate, self._finish.reason, self._ctx.me)]
        return None

    def _on_chosen(self, piece: Piece | None) -> None:
        self._chosen = piece
        self._blobs.pin_for_result([one.blob for one in (self._written, piece) if one])

    def _beats_own(self, loss: float) -> bool:
        """A claim has only the loss, which says too little."""
        return True

    def _choose(self) -> list[Effect]:
        rivals = self._lower_claims()
        for rival in rivals:
            if (effects := self._weigh(rival)) is not None:
                return effects
        return self._settle(max([self._own, *rivals], key=lambda one: self._merit(one.ref)))

    def _accepts(self, choice: Choice) -> bool:
        """A trusted chooser has seen this member's weights. Another's must not be clearly worse."""
        if self._evaluator.peer_metrics[self._own.ref] == UNUSABLE:
            return True
        if (
            choice.author in self._participants.named
            and choice.author in self._ctx.shared_state.brief.trusted
        ):
            return True
        return not is_clearly_worse(-self._merit(choice.ref), -self._merit(self._own.ref))

    def _compared(self, choice: Choice, rival: Rival) -> tuple[Metrics, Metrics, float]:
        return Metrics(-self._merit(self._result_ref)), Metrics(-self._merit(choice.ref)), math.nan
