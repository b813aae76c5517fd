"""Finds out why a member's loss has risen, and goes back to good weights if training does not heal it.

No threshold can tell a fault from a learning rate at work, but a few steps at a lower rate can. The member
takes them on *probation*, outside the rounds. `state/health.py` has the states.

    it finds                                       it does
    the best weights have another loss than before stop, and judge nobody
    only the validation loss is higher             train on: the model overfits
    only noise parts its weights from sound ones   train on: small batches in a group do that
    a rise is all in weights shared with visitors  train on and check them; if one fails, the cause is found
    a slight rise is all in the shared weights     train on, until it rises further
    the loss falls, or is steady and not spoilt    train on
    it climbs, or only its own weights are spoilt  drop its steps, halve its learning rate, and try again
    provisional work has raised the loss           refuse that work; see `confirming.py`
    the shared weights are spoilt too              return to the rounds, evaluate them again, and object

A ruined loss needs no probation, nor does one that is spoilt on every member's own data. Failing one blames
the GPU only on the evidence of `_fault`.
"""

import math
from collections import deque
from dataclasses import dataclass
from functools import partial

from msgspec.structs import replace

from p2ptrain.coordination.comparison import Metrics
from p2ptrain.coordination.decline import is_ruined, raised
from p2ptrain.coordination.progress import LR_SCALE_MIN, Progress
from p2ptrain.protocol.effects import Adopt, Effect, Note, OptimizerState
from p2ptrain.protocol.inputs import Evaluated, Trained
from p2ptrain.protocol.messages import Offer
from p2ptrain.protocol.shared_effects import ReadShared
from p2ptrain.protocol.types import OWN, PeerId, Seconds
from p2ptrain.strategies.diloco.alarm import TrainingAlarm, ValidationAlarm
from p2ptrain.strategies.diloco.backoff import Backoff, Setbacks
from p2ptrain.strategies.diloco.confirming import Confirming
from p2ptrain.strategies.diloco.evaluation import Evaluation
from p2ptrain.strategies.diloco.history.engine import Engine
from p2ptrain.strategies.diloco.history.losses import Loss, Losses, is_repeated, measure
from p2ptrain.strategies.diloco.state.catalogue import KeptSnapshot
from p2ptrain.strategies.diloco.state.health import DIFFERS, MISCOMPUTES, NOT_FINITE, Health
from p2ptrain.strategies.diloco.state.rises import (
    DOUBTFUL,
    NOTICEABLE,
    SPOILT,
    UNCONFIRMED,
    Measured,
    has_common_loss_risen,
    has_risen,
)

PROBATION_RATE = 0.25
PROBATION_STEPS = 100
"""Sound steps heal most of a rise in a quarter of these (`benchmarks/prototype/healing.py`)."""

LOCAL_NOISE = SPOILT
"""In a small group, sound local weights lie up to this share above the shared ones, which have less noise. It
grows with the root of how far the batch has shrunk: 3 % at full size, and 7 % at an eighth (measured)."""

SMALL_GROUP = 4
LARGE_GROUP = 16
"""Between these sizes the noise also grows with the root of the members, whose learning rate rises with their
number: 2.4 % for four, 4.1 % for twelve, and 8 to 15 % for twelve at an eighth (measured on `140k`)."""

RECENT_REQUESTS = 16
"""The noise of a small batch lasts for about so many requests for steps."""

RETEST_S: Seconds = 300.0
"""A GPU may only have been too hot."""


@dataclass
class Probation:
    """A stretch of steps at a lower rate, outside the rounds.

    others: the steps of the other members when the first probation of a row began.

    failures: the probations that this one follows.
    began: the member's step then.
    had_branch: its local weights had much work of their own then.
    due: the steps after which it next measures.
    start: the local weights' loss when it began, once that has been measured.
    of_others: the shared weights' loss, if it tests provisional work and not the member's own.
    """

    others: dict[PeerId, int]
    failures: int
    began: int
    had_branch: bool
    due: int = 0
    start: Loss | None = None
    of_others: Loss | None = None

    @property
    def steps(self) -> int:
        """The length of the probation.

        After a failure it begins with good weights, on which slow harm takes longer to show.
        """
        return 2 * PROBATION_STEPS if self.failures else PROBATION_STEPS


class Recovery:
    """Moves a member between the states of `Health`, by the losses that it measures.

    is_measuring: the member takes no steps, until it knows from which weights to go on.
    """

    def __init__(self, own: Progress, rounds: Engine, evaluation: Evaluation, saved: Setbacks | None) -> None:
        self._own = own
        self._rounds = rounds
        self._evaluation = evaluation
        self._member = member = rounds.member
        self._ctx = member.ctx
        self._training_alarm = TrainingAlarm()
        self._alarm = ValidationAlarm(member.ctx.manifest)
        self._backoff = Backoff(own, saved or Setbacks())
        self._confirming = Confirming(own, rounds)
        self._probation: Probation | None = None
        self._suspects: list[PeerId] = []
        self._compared = b""
        self._changes = 0
        self._rollbacks = member.catalogue.count
        self._took_part = False
        self._samples = own.samples
        self._batches: deque[float] = deque(maxlen=RECENT_REQUESTS)
        self.is_measuring = False
        if saved and saved.owes_probation:
            self._begin_probation(failures=saved.count)

    @property
    def setbacks(self) -> Setbacks:
        return replace(self._backoff.setbacks, owes_probation=self._probation is not None)

    @property
    def is_on_probation(self) -> bool:
        return self._member.health.state is Health.PROBATION

    @property
    def holds_the_end(self) -> bool:
        return self._member.has_ended and not self._member.health.fault and self._confirming.is_undecided()

    # -- events ----------------------------------------------------------------------------------------

    def on_trained(self, event: Trained, steps: int) -> list[Effect]:
        """Return what must happen in place of the usual evaluation or report."""
        has_loss = not self._ctx.manifest.is_attached  # a script reports none
        self._batches.append((event.samples - self._samples) / steps)
        self._samples = event.samples
        if self._member.health.state is Health.STOPPED:
            return []
        if has_loss and not math.isfinite(event.loss):
            self._measure()
        if self.is_measuring or self.is_on_probation:
            return []
        if has_loss and self._training_alarm.rings(event.loss, steps, self._ctx.now):
            return self._evaluation.start("own")
        return self._backoff.recover()

    def on_evaluated(self, event: Evaluated) -> None:
        """Measure all of the member's weights if this validation loss gives cause."""
        loss = event.losses[0]
        self._training_alarm.on_evaluated(event.seconds)
        self._follow_history()
        if self._member.health.state is not Health.TRAINING:
            return
        if (self._is_excused and math.isfinite(loss)) or self._alarm.is_noise(loss):
            return
        is_doubtful = math.isfinite(loss) and self._alarm.rings(self._now(loss), self._best, self._own.step)
        if self._has_risen_for_all:
            self._member.health.on_common_rise()
            is_doubtful |= not self._alarm.has_accepted(self._now(loss), self._own.step)
        is_due = (is_doubtful or self._better_snapshot(loss)) and not self._suspects
        if is_due or not math.isfinite(loss):
            self._measure()

    def go_on(self) -> None:
        """Begin the measurement that the state waits for, if it is due. Call it between steps."""
        member = self._member
        member.health.on_rate(self._own.lr_scale)
        self._follow_history()
        if self._rounds.is_opening:
            return
        if member.health.state is Health.STOPPED:
            is_due = self._ctx.now - member.health.stopped_at >= RETEST_S
        elif self._probation is not None:
            is_due = self._has_taken(self._probation, self._probation.due)
        else:
            is_due = member.health.state is Health.CONFIRMING and self._rounds.would_be_heard
            is_due |= self._rounds.has_newest and self._confirming.has_doubt()
            is_due |= bool(self._suspects) and not self._is_rechecking
        if is_due:
            self._measure()

    def _follow_history(self) -> None:
        """Forget the losses of weights that have been replaced."""
        member = self._member
        if self._rounds.forget_ordered_best():
            self._evaluation.forget_best()
        changes = self._ctx.shared_state.changes - member.kept_branches
        if self._changes != changes:
            self._changes = changes
            self._alarm.forget_lowest()
        if self._rollbacks != member.catalogue.count and not member.is_abandoned:
            self._rollbacks = member.catalogue.count
            self._alarm = ValidationAlarm(self._ctx.manifest)
            member.health.close_request()

    def _has_taken(self, probation: Probation, steps: int) -> bool:
        """Return whether a probation has had so many steps, or all that the run had left."""
        is_over = self._own.is_done(self._ctx) or self._rounds.is_overdue
        return is_over or self._own.step - probation.began >= steps

    # -- comparing -------------------------------------------------------------------------------------

    def _now(self, loss: float) -> Measured:
        return Measured(loss, self._member.history.applied.progress + self._member.local_work)

    @property
    def _is_excused(self) -> bool:
        """Whether others' data can explain a rise here. It can by any amount, but not for everybody."""
        return bool(self._ctx.scores.others) and not self._has_risen_for_all

    @property
    def _has_risen_for_all(self) -> bool:
        """Whether the shared weights are spoilt on the data of each member. A newcomer's could explain it."""
        scores = self._ctx.scores

        def has_risen_for(new: Metrics, best: Metrics) -> bool:
            good = Measured(best.loss, self._rounds.best_progress)
            return has_common_loss_risen(self._ctx.manifest, self._now(new.loss), good)

        is_smooth = self._ctx.manifest.tokens and not scores.has_new_judge
        return scores.has_risen_for_all(has_risen_for) if is_smooth else scores.is_spoilt_for_all

    @property
    def _best(self) -> Measured | None:
        """The best weights' loss, if the present ones should be as good."""
        keep = self._own.keep
        if keep.offer is None or self._rounds.is_behind_best or self._is_excused:
            return None
        return Measured(keep.reached, self._rounds.best_progress)

    @property
    def _local_noise(self) -> float:
        """The share by which sound local weights may lie above the shared ones."""
        member = self._member
        shrunk = member.work.batch / max(1.0, min(self._batches, default=math.inf))
        crowded = min(member.rounds.effective_members, LARGE_GROUP) / SMALL_GROUP
        return LOCAL_NOISE * math.sqrt(max(1.0, shrunk) * max(1.0, crowded))

    def _is_spoilt(self, loss: Loss, found: Losses) -> bool:
        if not math.isfinite(loss.validation):
            return True
        if self._best is None or loss.overfits(found.best):
            return False
        test = has_common_loss_risen if self._ctx.scores.others else has_risen
        return test(self._ctx.manifest, self._now(loss.validation), self._best)

    def _are_shared_spoilt(self, found: Losses) -> bool:
        """Return whether the shared weights are spoilt.

        Shared weights that the best ones were trained from are merely old.
        """
        return not self._rounds.is_best_unshared and self._is_spoilt(found.shared, found)

    def _better_snapshot(self, loss: float) -> KeptSnapshot | None:
        """Return the archiver's best snapshot if it is said to be much better, and was not compared yet.

        A newcomer has nothing else to go by.
        """
        kept = self._rounds.better_snapshot(loss)
        return kept if kept is not None and kept.digest != self._compared else None

    # -- deciding --------------------------------------------------------------------------------------

    def _measure(self) -> None:
        if not self.is_measuring:
            self.is_measuring = True
            best = self._own.keep.offer
            measure(self._member, best, partial(self._on_measured, best, self._ctx.shared_state.changes))

    def _on_measured(self, best: Offer | None, changes: int, found: Losses | None) -> None:
        """Pass the losses to the rule of the present state, unless they are out of date or the GPU errs."""
        member = self._member
        self.is_measuring = False
        checked: list[PeerId] = []
        if not self._is_rechecking:
            checked, self._suspects = self._suspects, []
        if changes != self._ctx.shared_state.changes:  # the weights have been replaced anyway
            return
        if best != self._own.keep.offer:
            self._measure()
        elif found is None and best is not None:  # its file is gone
            self._evaluation.forget_best()
            self._measure()
        elif found is None:
            member.health.close_request()
            self._return_to_rounds(Health.TRAINING)
        elif not is_repeated(self._ctx.manifest, found.best.validation, best):
            member.health.stop(MISCOMPUTES)
        elif member.health.state is Health.STOPPED:
            self._on_retest_passed()
        elif not math.isfinite(found.own.validation):
            self._fail(found)
        elif self._probation is not None and self._probation.of_others is not None:
            self._judge_healing(self._probation, self._probation.of_others, found)
        elif self._probation is not None:
            self._judge_probation(self._probation, found)
        elif member.health.state is Health.CONFIRMING:
            self._confirm(found)
        elif self._confirming.is_asked() and not self._is_new_and_spoilt(found):
            self._judge_provisional(found)
        else:
            member.health.close_request()  # the archiver asks again
            self._judge_rise(found, checked)

    def _is_new_and_spoilt(self, found: Losses) -> bool:
        """Return whether a rollback is at hand anyway. That may keep some of the provisional work."""
        loss = found.own.validation
        is_spoilt = self._is_spoilt(found.own, found) or self._better_snapshot(loss) is not None
        return is_spoilt and not self._alarm.has_accepted(self._now(loss), self._own.step)

    def _judge_provisional(self, found: Losses) -> None:
        """Confirm provisional work, or begin a probation to see whether the rise of its loss heals."""
        loss = found.shared
        is_overstated = self._confirming.is_overstated(self._now(loss.validation))
        if not (is_overstated or self._confirming.has_risen(loss, self._now(loss.validation), found)):
            self._confirming.answer(is_good=True)
        elif self._confirming.look_closer():
            pass
        elif is_overstated:  # a probation's low rate would lower any loss
            self._confirming.answer(is_good=False)
        else:
            self._member.out.add(Note("probation_began", {"loss": loss.validation}))
            probation = self._begin_probation(failures=0)
            probation.of_others = loss
            probation.due = probation.steps // 4

    def _judge_healing(self, probation: Probation, start: Loss, found: Losses) -> None:
        """Confirm provisional work once its rise has healed, and refuse it after a whole probation."""
        loss = found.own
        has_risen = self._confirming.has_risen(loss, self._now(loss.validation), found)
        if has_risen and not self._has_taken(probation, probation.steps):
            probation.due *= 2
        elif has_risen and loss.validation > raised(start.validation, UNCONFIRMED):  # its own steps do harm
            self._member.health.close_request()
            self._fail(found)
        else:
            self._confirming.answer(is_good=not has_risen)
            self._return_to_rounds(Health.TRAINING)

    def _judge_rise(self, found: Losses, checked: list[PeerId]) -> None:
        """Accept a new rise as overfitting, act on it at once if it is ruinous, or look for its cause.

        `checked` are the visitors that have just been checked for it.
        """
        loss = found.own.validation
        record = self._rounds.record
        is_explained = record is not None and any(one in checked for one in record.named_by(record.failing))
        self._took_part = self._alarm.has_seen_lower(self._now(loss)) and not is_explained
        good = self._better_snapshot(loss) or self._best
        if found.own.overfits(found.best) and not self._better_snapshot(found.best.validation):
            self._accept(loss)
        elif not checked and self._suspect_visitors(found):
            pass
        elif is_explained or (good is not None and (is_ruined(loss, good.loss) or self._has_risen_for_all)):
            self._conclude(found, loss)
        elif not self._defer(found):
            self._member.out.add(Note("probation_began", {"loss": loss}))
            probation = self._begin_probation(failures=0)
            if not probation.others:  # or it measures anew, since a last mean of theirs may be on its way
                self._judge_probation(probation, found)

    @property
    def _is_rechecking(self) -> bool:
        return self._rounds.record is not None and self._rounds.judge.is_rechecking

    def _suspect_visitors(self, found: Losses) -> bool:
        """Have the visitors checked if the shared weights have risen; return whether to wait for that.

        A probation would take this member's checks and its vote out of the rounds. After a rollback, the
        culprits would only spoil the weights again.
        """
        member, record = self._member, self._rounds.record
        shared = found.shared.validation
        is_shared = found.own.validation <= raised(shared, self._local_noise)
        has_risen = shared > raised(found.best.validation, DOUBTFUL / 2) or self._better_snapshot(shared)
        if record is None or not (is_shared and has_risen and self._ctx.manifest.has_comparable_losses):
            return False
        if not self._suspects and any(map(member.is_visitor, record.weighed)):
            self._suspects = list(filter(member.is_visitor, record.weighed))
            self._rounds.judge.doubt(self._suspects, record)
        return bool(self._suspects)

    def _defer(self, found: Losses) -> bool:
        """Put off a probation if a group's shared weights do not call for one; return True if so.

        A rise from the shared weights to the usual noise of local ones is none at all. A slight rise of the
        shared weights stops once its culprit has left, and sound members need not each lose steps to it.
        """
        record = self._rounds.record
        loss, shared = found.own.validation, found.shared.validation
        if record is None or len(record.members) == 1:
            return False
        is_usual = loss <= raised(shared, self._local_noise)
        if not is_usual or self._are_shared_spoilt(found) or self._better_snapshot(shared):
            return False
        if shared <= raised(found.best.validation, DOUBTFUL / 2):
            self._alarm.allow_noise(loss)
            return True
        return self._alarm.defer(max(loss, shared))

    def _judge_probation(self, probation: Probation, found: Losses) -> None:
        """Let a probation go on, fail it, or conclude it."""
        loss = found.own.validation
        start = probation.start = probation.start or found.own
        has_fallen = raised(loss, NOTICEABLE) < start.validation
        has_climbed = has_risen(self._ctx.manifest, self._now(loss), self._now(start.validation), NOTICEABLE)
        is_healed = has_fallen and not (self._is_spoilt(found.own, found) or self._better_snapshot(loss))
        if not (is_healed or self._has_taken(probation, probation.steps)):
            probation.due = max(2 * probation.due, probation.steps // 4)
        elif has_climbed and not found.own.overfits(start):
            self._fail(found)
        else:
            self._conclude(found, start.validation)

    def _conclude(self, found: Losses, risen_loss: float) -> None:
        """Act on what is left of a rise that further steps of this member do not add to."""
        is_spoilt = self._is_spoilt(found.own, found)
        if is_spoilt and not self._are_shared_spoilt(found):
            self._fail(found)
        elif is_spoilt or self._better_snapshot(found.own.validation):
            self._return_to_rounds(Health.CONFIRMING)
        else:
            self._accept(risen_loss)
            self._return_to_rounds(Health.TRAINING)

    def _confirm(self, found: Losses) -> None:
        """Object to the shared weights if this second evaluation finds them spoilt too."""
        kept = self._better_snapshot(found.shared.validation)
        self._accept(found.own.validation)
        if self._are_shared_spoilt(found):
            if self._took_part:  # the rate may be the cause, and the snapshot will not be restored twice
                self._member.out.add(self._backoff.halve(is_new=True))
            self._object(found)
        elif kept is not None:  # its loss is only a hint, so this GPU must evaluate it too
            self._rounds.compare_with_kept(kept.digest)
        self._return_to_rounds(Health.TRAINING)

    def _fail(self, found: Losses) -> None:
        """Drop the member's own steps, which have done harm."""
        probation = self._probation
        failures = probation.failures if probation else 0
        fault = self._fault(probation, found) if probation and failures else ""
        self._member.out.add(self._backoff.halve(is_new=not failures))
        if self._rounds.is_best_unshared and found.best.validation < found.shared.validation:
            self._back_to_best(None)
        else:
            self._back_to_shared()
            if self._are_shared_spoilt(found) and not failures:
                self._object(found)
        if probation is None and self._backoff.setbacks.count == 1:  # one spike is common in sound training
            return self._return_to_rounds(Health.TRAINING)
        self._begin_probation(failures + 1)
        return self._member.health.stop(fault) if fault else None

    def _fault(self, probation: Probation, found: Losses) -> str:
        """Return why the GPU is to blame for failing again; empty if the recipe could be.

        Members on probation report no steps, so those who have gone on have passed theirs.
        """
        ctx = self._ctx
        if self._are_shared_spoilt(found):
            return ""
        if not math.isfinite(found.own.validation) and self._own.lr_scale <= LR_SCALE_MIN:
            return NOT_FINITE
        gone_on = [one for one, step in probation.others.items() if ctx.step_of(one) > step + probation.steps]
        is_odd_one = ctx.manifest.has_comparable_losses and 2 * len(gone_on) > len(probation.others)
        return DIFFERS if is_odd_one else ""

    # -- acting ----------------------------------------------------------------------------------------

    def _begin_probation(self, failures: int) -> Probation:
        others = {peer: self._ctx.step_of(peer) for peer in self._ctx.active_partners()}
        if self._probation is not None:
            others = {peer: self._probation.others.get(peer, step) for peer, step in others.items()}
        self._probation = Probation(others, failures, self._own.step, bool(self._member.long_work))
        self._member.health.enter(Health.PROBATION)
        self._member.out.add(Adopt("rate", OWN, lr_scale=PROBATION_RATE * self._own.lr_scale))
        return self._probation

    def _on_retest_passed(self) -> None:
        """Let a stopped member train again.

        An evaluation says nothing about the backward pass, so a probation that was owed still is.
        """
        if self._probation is None:
            self._return_to_rounds(Health.TRAINING)
        else:
            self._member.health.enter(Health.PROBATION)

    def _return_to_rounds(self, state: Health) -> None:
        member = self._member
        if member.health.fault or self._probation is not None:
            member.out.add(Note("gpu_passed" if member.health.fault else "probation_ended"))
        if self._probation and self._probation.others and member.long_work and not self._probation.had_branch:
            # Otherwise each would campaign with a branch, and all but one would download a snapshot.
            self._back_to_shared()
        self._probation = None
        member.health.recover(state)
        member.out.add(Adopt("rate", OWN, lr_scale=self._own.lr_scale))

    def _accept(self, loss: float) -> None:
        self._alarm.accept(self._now(loss), self._own.step)
        if kept := self._better_snapshot(loss):
            self._compared = kept.digest

    def _object(self, found: Losses) -> None:
        """Ask for a rollback. Unless a server has a snapshot for that, offer the best weights here."""
        loss = found.shared.validation
        if math.isfinite(loss) and self._rounds.better_snapshot(loss):
            self._rounds.object_(loss)
        else:
            self._back_to_best(loss)

    def _back_to_shared(self) -> None:
        self._member.out.add(ReadShared("back", OWN), Adopt("back", OWN, OptimizerState.RESET))
        self._rounds.drop_local_work()

    def _back_to_best(self, spoilt_shared_loss: float | None) -> None:
        if best := self._own.keep.offer:
            self._member.out.add(Adopt("back", best.blob, OptimizerState.RESET))
            self._rounds.roll_back(spoilt_shared_loss)
