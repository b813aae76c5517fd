"""The ending of members with the same data: the last weights, unless others are clearly better.

Any member's validation data can judge for all, so the chooser asks for no verdicts.
"""

from msgspec.structs import replace

from p2ptrain.coordination.claims import TOLERANCE, claim_limit
from p2ptrain.coordination.comparison import Metrics, is_better, is_spoilt
from p2ptrain.coordination.decline import CLEARLY, is_clearly_worse, is_ruined, raised
from p2ptrain.coordination.result import Best
from p2ptrain.node.ending.participants import stands_on_history
from p2ptrain.node.ending.record import falls_short
from p2ptrain.node.ending.rivals import Rival
from p2ptrain.node.ending.settling import Choice, SettlingEnding, Step
from p2ptrain.node.ending.weight_evaluator import UNUSABLE
from p2ptrain.protocol.effects import Effect
from p2ptrain.protocol.messages import REASON_CHARS_MAX, Candidate
from p2ptrain.protocol.types import PeerId, Ref, clean

RIVALS_MAX = 4
"""Lower claims that the chooser evaluates, since some may be lies (guess)."""

RIVAL_SHARE = CLEARLY / 2
"""Another member's weights replace the chooser's if their loss is lower by this share. That is half of what
would make their author refuse the result."""

NOT_BEATEN = "the longer run has ended no better than the finished one; the result is the best weights"


def risen(what: str, best: float, last: float) -> str:
    """Return the reason for a result that is not the last weights."""
    return (
        f"diverged or overfitted: {what} rose from {best:.4g} to {last:.4g}; the result is the best weights"
    )


class BestEnding(SettlingEnding):
    """Each member nominates its last or its best weights, and the chooser looks at clearly lower claims."""

    @property
    def _own(self) -> Choice:
        return self._nominated[0]

    @property
    def _beside(self) -> Ref | None:
        return self._own.ref if self._evaluator.peer_metrics[self._own.ref] != UNUSABLE else None

    # -- its own weights -------------------------------------------------------------------------------

    def _nominate(self) -> Step:
        scales, report, best = self._evaluator, self._run.report, self._ctx.result.best
        is_known = report is not None and report.step == self._run.step and not self._best.has_diverged
        loss = report.loss if report is not None and is_known else None
        if (
            self._is_one_of_many
            or self._written
            or (best and (loss is None or self._is_doubtful(loss, best)))
        ):
            if effects := scales.evaluate(self._last_ref):
                return effects
            loss = scales.peer_metrics[self._last_ref].loss
        if best is None or loss is None or not self._is_doubtful(loss, best):
            self._nominated = [self._last]
            return None
        last = scales.peer_metrics[self._last_ref]
        if effects := scales.evaluate(best.offer.blob, self._last_ref if last != UNUSABLE else None):
            return effects
        self._nominated = [self._better_of(best)]
        return None

    def _is_doubtful(self, loss: float, best: Best) -> bool:
        """Return whether the last loss is worse than the best by enough to compare the weights.

        The last weights of a history have the work of all, and a member's best may have much less of it.
        """
        manifest = self._ctx.manifest
        if falls_short(self._ctx, Metrics(loss)):
            return True
        if manifest.has_history and manifest.tokens and manifest.has_comparable_losses:
            return not loss <= raised(best.offer.loss, CLEARLY)
        return is_clearly_worse(loss, best.offer.loss)

    def _better_of(self, best: Best) -> Choice:
        scales, blob = self._evaluator, best.offer.blob
        last, found = scales.peer_metrics[self._last_ref], scales.peer_metrics[blob]
        is_clear = found != UNUSABLE and is_better(
            found, last, scales.differences[blob], is_text=self._is_text
        )
        if not (is_clear or (falls_short(self._ctx, last) and found.loss < last.loss)):
            return self._last
        reason = self._finish.reason if is_clear else NOT_BEATEN
        if is_clear and last != UNUSABLE and (self._is_text or is_ruined(last.loss, found.loss)):
            reason = risen("the loss", found.loss, last.loss)
        candidate = Candidate(replace(best.offer, loss=found.loss), False, best.work)
        return Choice(blob, candidate, reason, self._ctx.me)

    # -- the chooser -----------------------------------------------------------------------------------

    def _choose(self) -> list[Effect]:
        """Settle on the lowest claim that is true and better than this member's weights, or else on those."""
        for rival in self._lower_claims():
            if (effects := self._weigh(rival)) is not None:
                return effects
            assert rival.candidate is not None
            loss = self._evaluator.peer_metrics[rival.ref].loss
            error = self._evaluator.errors.get(rival.ref, 0.0)
            is_true = loss <= claim_limit(rival.candidate.offer.loss, TOLERANCE, error)
            if is_true and self._beats_own(loss):
                return self._settle(rival)
        return self._settle(self._own)

    def _lower_claims(self) -> list[Choice]:
        claims: dict[Ref, Choice] = {
            one.offer.blob: Choice(one.offer.blob, one, clean(end.reason, REASON_CHARS_MAX), peer)
            for peer, end in self._participants.judges.items()
            for one in end.candidates[:1]
            if self._beats_own(one.offer.loss) and not stands_on_history(self._ctx, peer)
        }
        claims.pop(self._own.ref, None)
        return sorted(claims.values(), key=_claimed_loss)[:RIVALS_MAX]

    def _beats_own(self, loss: float) -> bool:
        """After an early stop, each has its best weights of another moment, and the lowest loss wins."""
        own = self._evaluator.peer_metrics[self._own.ref]
        share = 0.0 if self._has_stopped or falls_short(self._ctx, own) else RIVAL_SHARE
        return loss < own.loss if own == UNUSABLE else loss < own.loss - share * abs(own.loss)

    # -- the others ------------------------------------------------------------------------------------

    def _may_take(self, author: PeerId) -> bool:
        result = self._participants.ended[author].result
        is_same = result is not None and result.offer.blob == self._last_ref
        return is_same or not stands_on_history(self._ctx, author)

    def _accepts(self, choice: Choice) -> bool:
        """Refuse weights that are clearly worse than this member's. A trusted chooser has seen those."""
        ctx, scales = self._ctx, self._evaluator
        own, found = scales.peer_metrics[self._own.ref], scales.peer_metrics[choice.ref]
        if choice.ref == self._last_ref or own == UNUSABLE:
            return True
        target = ctx.manifest.target_loss
        if target is not None and own.loss <= claim_limit(target, TOLERANCE, 0.0) < found.loss:
            return False
        if choice.author in self._participants.named and choice.author in ctx.shared_state.brief.trusted:
            return not is_spoilt(found, own, is_text=self._is_text)
        return not is_better(own, found, scales.differences[choice.ref], is_text=self._is_text)

    # -- rival results ---------------------------------------------------------------------------------

    def _gives_way(self, choice: Choice, rival: Rival) -> bool:
        own, found, error = self._compared(choice, rival)
        if rival.overrules:
            return not is_spoilt(found, own, is_text=self._is_text)
        if rival.is_higher:
            return not is_better(own, found, error, is_text=self._is_text)
        return found.loss < own.loss - RIVAL_SHARE * abs(own.loss)

    def _compared(self, choice: Choice, rival: Rival) -> tuple[Metrics, Metrics, float]:
        """Return the figures of the settled result and of a rival, and the error of their difference."""
        peer_metrics = self._evaluator.peer_metrics
        return (
            peer_metrics[self._result_ref],
            peer_metrics[choice.ref],
            self._evaluator.differences[choice.ref],
        )


def _claimed_loss(choice: Choice) -> tuple[float, str]:
    assert choice.candidate is not None
    return choice.candidate.offer.loss, choice.ref
