"""Evaluates a member's local weights now and then, and keeps the best to go back to."""

import math

from p2ptrain.coordination import wear
from p2ptrain.coordination.contract import Context
from p2ptrain.coordination.decline import is_clearly_worse
from p2ptrain.coordination.progress import BestCheckpoint, Progress
from p2ptrain.protocol.effects import Drop, Effect, Evaluate
from p2ptrain.protocol.inputs import Evaluated, LearnFailed, Published
from p2ptrain.protocol.shared_effects import ReadShared
from p2ptrain.protocol.types import OWN, SNAPSHOT, Seconds
from p2ptrain.strategies.diloco.history.engine import Engine

REPORT_S: Seconds = 5.0


class Evaluation:
    """Runs a member's evaluations.

    Only weights that were copied for their evaluation can be kept, because training goes on meanwhile.

    A large model's copy is written to disk, so most evaluations make none.

    tag: of the evaluation whose result counts; "" if none does.
    """

    def __init__(self, ctx: Context, own: Progress, rounds: Engine) -> None:
        self._ctx = ctx
        self._own = own
        self._rounds = rounds
        self._member = rounds.member
        self._changes = ctx.shared_state.changes
        self._has_copy = True
        self._is_common = False
        self._may_keep_at: Seconds = -math.inf
        self.tag = "own"
        self._forgotten: list[Effect] = []

    def start_if_due(self) -> list[Effect]:
        ctx = self._ctx
        is_due = self._own.is_due_in(ctx, REPORT_S)
        changes = ctx.shared_state.changes - self._member.kept_branches
        if self._changes != changes:
            # The weights have been replaced, so the last loss and the best weights are out of date.
            self._changes = changes
            self._may_keep_at = -math.inf
            is_due = True
        return self.start("own") if is_due else []

    def start(self, tag: str, *, is_shared: bool = False) -> list[Effect]:
        """Request an evaluation, in place of any that is under way.

        `is_shared` means that the local weights have just been set to the shared ones.
        """
        self._member.return_slot()
        self.tag = tag
        self._has_copy = tag == "last" or self._wants_copy()
        ctx, record = self._ctx, self._rounds.record
        is_in_group = record is not None and len(record.members) > 1
        # Weights from an earlier visit are not the common model, nor are those trained beside a partner.
        is_apart = not is_in_group and any(map(ctx.is_working, ctx.scores.others))
        self._is_common = is_shared or (ctx.shared_state.is_current and not is_apart)
        if ctx.has_partners_with_other_data and tag != "last" and is_in_group:
            self._has_copy = True  # the local weights lean towards this member's data
            return [ReadShared(tag, SNAPSHOT), Evaluate(tag, (SNAPSHOT,))]
        if self._has_copy:
            return self._own.evaluate(tag)
        return [Evaluate(tag, (OWN,))]

    def _wants_copy(self) -> bool:
        best = self._own.keep.offer
        if best is not None and self._own.loss < best.loss / 2:
            return True  # going back would undo most of the run
        if self._ctx.scores.has_new_judge:
            return True  # or a rise of everybody's loss would have nothing to be compared with
        return self._ctx.now + REPORT_S >= self._may_keep_at

    def on_evaluated(self, event: Evaluated) -> list[Effect]:
        """Report the loss, and keep the weights if they are the best so far."""
        if not self._own.measure(event):
            return []
        if self._ctx.has_partners_with_other_data and self._is_common:
            self._ctx.scores.record(self._ctx.now, self._own.loss, self._own.accuracy)
        if not self._ctx.has_partners_with_other_data and self._has_missed_best():
            self._may_keep_at = -math.inf
            return self._own.report() + self.start("own")
        return self._keep_if_best() or self._own.report()

    def _has_missed_best(self) -> bool:
        """Return whether a language model has become clearly better than its kept weights.

        Old best weights would hide a rise of the loss, and a model that overfits is at its best only briefly.
        A run has about twenty such gains.
        """
        keep = self._own.keep
        if self._has_copy or keep.offer is None or keep.is_writing:
            return False
        return self._ctx.manifest.task == "text" and is_clearly_worse(keep.offer.loss, self._own.loss)

    def _keep_if_best(self) -> list[Effect]:
        member = self._member
        if not self._has_copy or member.has_borrowed_slot:
            return []
        effects = self._propose_common() if self._ctx.has_partners_with_other_data else self._own.propose()
        if not effects:
            return []
        # With a target loss or without a goal, the best weights are the result, so none may be skipped.
        if member.goal and not self._ctx.manifest.target_loss:
            apart_s = wear.apart_s(member.parameters, is_shared=self._is_backed_up())
            self._may_keep_at = self._ctx.now + apart_s
        self._rounds.on_best()
        return effects

    def _is_backed_up(self) -> bool:
        """Return whether other members could give this one its weights back."""
        latest = self._member.history.latest
        return latest is not None and len(latest.members) > 1

    def _propose_common(self) -> list[Effect]:
        if not self._is_common or (self.tag != "last" and not self._wants_copy()):
            return []
        return self._own.propose_common(self._ctx, is_result=self.tag == "last")

    def forget_best(self) -> None:
        """Forget the best weights. Their file goes once the next best weights are offered in its place."""
        if best := self._own.keep.offer:
            self._forgotten = [Drop(best.blob)]
        self._own.keep = BestCheckpoint()
        self._may_keep_at = -math.inf

    def on_kept(self, event: Published | LearnFailed) -> list[Effect]:
        before = self._own.keep.offer
        effects = self._own.on_kept(event) + self._forgotten
        self._forgotten = []
        if before is not None and before != self._own.keep.offer:
            effects.append(Drop(before.blob))  # rounds never need earlier weights
        return effects
