"""Notices that a member's own training has gone wrong, finds out why, and goes back to good weights.

A rise of the training loss calls for an evaluation (`_alarm.py`). If the validation loss climbs, the member
trains apart (`_probation.py`). If the local weights are spoilt, it *examines* them beside the shared weights
and its best ones:

    the best weights have another loss than before    the GPU is faulty: stop, and judge nobody
    the shared weights have an unbearable loss too    roll back, and object to their history
    only the local weights are spoilt                 go back to the shared ones

It also examines them when another member objects to them, and agrees if it finds the same.
Each of the last two halves the learning rate, which later recovers. The third in a row stops the member,
until it passes a trial (`_trial.py`). In rounds with others, whose work its failures cost, the second does.
On probation the first does, since only its own steps can be the cause.
"""

import math
from collections import deque
from collections.abc import Callable
from functools import partial

from msgspec import Struct
from msgspec.structs import replace

from p2ptrain.coordination.progress import Progress
from p2ptrain.protocol.effects import Adopt, Effect, Evaluate, Note, OptimizerState
from p2ptrain.protocol.inputs import Combined, Evaluated, Trained
from p2ptrain.protocol.messages import Offer
from p2ptrain.protocol.shared_effects import ReadShared
from p2ptrain.protocol.types import OWN, SNAPSHOT, Seconds
from p2ptrain.strategies.diloco import _trial
from p2ptrain.strategies.diloco._alarm import Alarm
from p2ptrain.strategies.diloco._evaluation import Evaluation
from p2ptrain.strategies.diloco._history.engine import Engine
from p2ptrain.strategies.diloco._history.soundness import MISCOMPUTES, Measured, falls_smoothly, is_spoilt
from p2ptrain.strategies.diloco._probation import Probation
from p2ptrain.strategies.diloco._state.rises import BEARABLE, DOUBTFUL, SPOILT, raised

OBJECTIONS_APART_S: Seconds = 300.0
"""Other members' objections lead to at most one examination in this time."""

FAILURES_MAX = 3
FAILURES_IN_COMPANY_MAX = 2

RECOVERY_STEPS = 250
"""After so many sound steps, the learning rate doubles again. Each failure in a row doubles the wait."""

FORGIVEN_STEPS = 5000
"""Failures count as in a row until so many sound steps have followed."""

EVALUATIONS_MAX = 64
"""So many are remembered, to tell how fast a fault has spoilt the weights."""

KEEPS_FAILING = "its steps keep spoiling good weights"


class Setbacks(Struct, frozen=True):
    """The failures in a row, the step of the last, and the step at which the learning rate last changed.

    trial_steps: the length of the last trial after one of these failures.
    owes_trial: the member has stopped, and a restart must not let it into the rounds untested.
    """

    count: int = 0
    failed_at: int = 0
    changed_at: int = 0
    trial_steps: int = 0
    owes_trial: bool = False


class Recovery:
    def __init__(self, own: Progress, rounds: Engine, evaluation: Evaluation, saved: Setbacks | None) -> None:
        self._own = own
        self._rounds = rounds
        self._evaluation = evaluation
        self._member = member = rounds.member
        self._manifest = member.ctx.manifest
        self._alarm = Alarm()
        self._probation = Probation(rounds, self._back_to_shared)
        self._evaluations = deque([(own.step, math.inf)], maxlen=EVALUATIONS_MAX)
        self._compared = b""
        self._changes = member.ctx.board.changes
        self.setbacks = saved or Setbacks()
        self._is_examining = False
        self._trial: _trial.Trial | None = None
        self._objected_at: Seconds = -math.inf
        rounds.own.gpu.best = lambda: own.keep.offer
        rounds.own.on_objection = self._on_objection
        if self.setbacks.owes_trial:
            rounds.own.gpu.stop(KEEPS_FAILING, self._begin_trial, wait_s=0.0)

    @property
    def is_examining(self) -> bool:
        """Whether the member takes no steps, until it knows from which weights to go on."""
        return self._is_examining or (self._trial is not None and self._trial.is_evaluating)

    @property
    def is_on_trial(self) -> bool:
        return self._trial is not None

    @property
    def _best(self) -> Measured | None:
        """Weights that are merely older than the best ones are not spoilt, so this is the loss they had."""
        keep = self._own.keep
        is_known = keep.offer is not None and math.isfinite(keep.reached)
        return Measured(keep.reached, self._rounds.best_work) if is_known else None

    def _is_spoilt(self, loss: float, good: Measured | None, rise: float = SPOILT) -> bool:
        if good is None or self._member.ctx.scores.others:  # their data can raise this loss by any amount
            return not math.isfinite(loss)
        return is_spoilt(self._manifest, self._measured(loss), good, rise)

    def _measured(self, loss: float) -> Measured:
        return Measured(loss, self._member.history.applied.work + self._member.local_work)

    # -- watching --------------------------------------------------------------------------------------

    def on_trained(self, event: Trained, steps: int) -> list[Effect]:
        """Return what must happen in place of the usual evaluation or report."""
        ctx = self._member.ctx
        if self._rounds.forget_ordered_best():
            self._evaluation.forget_best()
        if self._changes != ctx.board.changes:  # these steps may have begun on other weights
            self._changes = ctx.board.changes
            self._alarm.smooth_anew()
            self._probation.reset()
        # A script reports no training loss.
        is_broken = not (self._manifest.is_attached or math.isfinite(event.loss))
        has_risen = not (self._manifest.is_attached or is_broken) and self._alarm.follow(event.loss, steps)
        if self._trial is not None:
            if has_risen:  # if the trial goes on, only a further rise interrupts it again
                self._alarm.accept()
            self._trial.on_trained(event.step, is_alarmed=is_broken or has_risen)
            return []
        if is_broken:
            self._examine()
            return []
        is_due = has_risen and self._alarm.take_evaluation(ctx.now)
        if self._probation.take_evaluation(event.step) or is_due:
            return self._evaluation.start("own")
        return self._recover_rate()

    def on_evaluated(self, event: Evaluated) -> None:
        loss = event.losses[0]
        best = self._best
        self._alarm.on_evaluated(event.seconds)
        self._evaluations.append((self._own.step, loss))
        if not math.isfinite(loss) or self._has_risen(loss, best) or self._has_risen(loss, self._kept()):
            self._examine()
        elif best is not None and self._is_comparable(loss, best):
            self._probation.on_evaluated(loss, best.loss, self._own.step)
            next_limit = min(self._probation.limit(best.loss), raised(best.loss, SPOILT))
            self._alarm.accept(next_limit / loss - 1)
        else:
            self._probation.reset()
            self._alarm.accept()

    def _is_comparable(self, loss: float, best: Measured) -> bool:
        """Return whether even a slight rise would be a sign of a fault."""
        is_overfitted = loss > raised(best.loss, DOUBTFUL) and self._alarm.loss <= best.loss
        is_smooth = falls_smoothly(self._manifest, best.work, self._measured(loss).work)
        return is_smooth and loss > 0 and not is_overfitted

    def on_steps_done(self) -> None:
        """Tests that wait for further steps would keep the member out of the run's end."""
        self._probation.reset()
        if self._trial is not None:
            self._trial.on_steps_done()

    def _on_objection(self) -> None:
        now = self._member.ctx.now
        if now - self._objected_at > OBJECTIONS_APART_S and self._rounds.record is not None:
            self._objected_at = now
            self._examine()

    def _has_risen(self, loss: float, good: Measured | None) -> bool:
        """A model that overfits has a low training loss. Going back would not help it."""
        return good is not None and self._is_spoilt(loss, good) and self._alarm.loss > good.loss

    def _kept(self) -> Measured | None:
        """A newcomer has no good weights of its own, so it also goes by the keeper's. Once for each."""
        member = self._member
        good = member.register.best()
        if good is None or good.digest == self._compared or not self._rounds.can_compare_with_kept:
            return None
        return Measured(good.loss, good.work) if good.work <= member.history.applied.work else None

    def _recover_rate(self) -> list[Effect]:
        own = self._own
        setbacks = self.setbacks
        if setbacks.count and own.step - setbacks.failed_at >= FORGIVEN_STEPS << setbacks.count - 1:
            self.setbacks = Setbacks(0, 0, setbacks.changed_at)
        if own.lr_scale >= 1 or own.step - setbacks.changed_at < RECOVERY_STEPS << setbacks.count:
            return []
        own.lr_scale = min(1.0, 2 * own.lr_scale)
        self.setbacks = replace(self.setbacks, changed_at=own.step)
        return [Note("rate_raised", {"lr_scale": own.lr_scale}), Adopt("rate", OWN, lr_scale=own.lr_scale)]

    # -- examining -------------------------------------------------------------------------------------

    def _examine(self) -> None:
        member = self._member
        if self._is_examining or self._rounds.own.gpu.fault:
            return
        self._is_examining = True
        best = self._own.keep.offer
        member.has_borrowed_slot = True
        member.out.ask(ReadShared("", SNAPSHOT), Combined, lambda _: None)
        self._evaluate(best)

    def _evaluate(self, best: Offer | None) -> None:
        refs = (OWN, SNAPSHOT, best.blob) if best else (OWN, SNAPSHOT)
        then = partial(self._on_examined, best, self._member.ctx.board.changes)
        self._member.out.ask(Evaluate("", refs), Evaluated, then)

    def _on_examined(self, best: Offer | None, changes: int, reply: Evaluated | None) -> None:
        member = self._member
        gpu = self._rounds.own.gpu
        if reply is None and best is not None:  # the file of the best weights is gone
            self._evaluation.forget_best()
            return self._evaluate(None)
        self._is_examining = False
        self._alarm.forget()
        if reply is None or changes != member.ctx.board.changes:  # the weights have been replaced anyway
            return None
        own, shared = reply.losses[:2]
        if not gpu.reproduces(reply.losses[-1], best):
            if best is None:  # the retest needs weights that should be good
                self._back_to_shared()
            return gpu.stop(MISCOMPUTES)
        # After long work alone, the shared weights are merely old.
        is_shared_old = member.long_work and not gpu.is_on_probation
        is_history_bad = best and not is_shared_old and self._is_spoilt(shared, self._best, BEARABLE)
        if self._is_spoilt(own, self._best):
            go_back: Callable[[], None] = self._back_to_shared
            if best is not None and is_history_bad:
                go_back = partial(self._back_to_best, best, shared)
            elif best is not None and is_shared_old and best.loss < shared:
                go_back = partial(self._back_to_best, best, None)
            return self._fail(go_back, shared)
        has_heard_objection = member.ctx.now - self._objected_at < OBJECTIONS_APART_S
        if is_history_bad and has_heard_objection:
            return self._rounds.second_objection(shared)
        if (kept := self._kept()) is not None:
            return self._compare_with_kept(shared, kept)
        return None

    def _compare_with_kept(self, shared: float, kept: Measured) -> None:
        """The keeper's figure is only a hint. The verdict needs both losses from this GPU."""
        good = self._member.register.best()
        assert good is not None
        self._compared = good.digest
        if self._is_spoilt(shared, kept):
            self._rounds.compare_with_kept(good.digest)

    # -- going back ------------------------------------------------------------------------------------

    def _fail(self, go_back: Callable[[], None], shared_loss: float) -> None:
        own = self._own
        self._objected_at = self._member.ctx.now  # others may now repeat its objection
        count = min(self.setbacks.count + 1, FAILURES_MAX)
        self.setbacks = replace(self.setbacks, count=count, failed_at=own.step, changed_at=own.step)
        self._member.out.add(own.diverge())
        must_stop = count >= self._failures_max()
        go_back()
        if must_stop:
            rise_steps = _trial.rise_steps(self._evaluations, shared_loss, own.step)
            steps = _trial.length(rise_steps, self.setbacks.trial_steps)
            self.setbacks = replace(self.setbacks, trial_steps=steps, owes_trial=True)
            self._rounds.own.gpu.stop(KEEPS_FAILING, self._begin_trial)
        self._probation.reset(shared_loss if math.isfinite(shared_loss) else math.inf)

    def _failures_max(self) -> int:
        if self._rounds.own.gpu.is_on_probation:
            return 1
        record = self._rounds.record
        return FAILURES_IN_COMPANY_MAX if record is not None and len(record.members) > 1 else FAILURES_MAX

    def _begin_trial(self, then: Callable[[bool], None]) -> None:
        self._back_to_shared()  # a restart may have interrupted the last trial
        last_step = self._own.step + self.setbacks.trial_steps
        self._trial = _trial.Trial(self._member, last_step, partial(self._end_trial, then))

    def _end_trial(self, then: Callable[[bool], None], verdict: _trial.Verdict) -> None:
        own = self._own
        has_passed = verdict is not _trial.Verdict.FAILED
        self._trial = None
        self._alarm.forget()
        self.setbacks = replace(
            self.setbacks, failed_at=own.step, changed_at=own.step, owes_trial=not has_passed
        )
        if not has_passed:
            self._member.out.add(Note("trial_failed", own.diverge().fields))
        if verdict is not _trial.Verdict.SOUND:
            self._back_to_shared()
        then(has_passed)

    def _back_to_shared(self) -> None:
        reset = Adopt("back", OWN, OptimizerState.RESET, self._own.lr_scale)
        self._member.out.add(ReadShared("back", OWN), reset)
        self._rounds.drop_local_work()

    def _back_to_best(self, best: Offer, spoilt_shared_loss: float | None) -> None:
        self._member.out.add(Adopt("back", best.blob, OptimizerState.RESET, self._own.lr_scale))
        self._rounds.roll_back(spoilt_shared_loss)
