"""Tracks and reports this node's steps, loss and best checkpoint."""

import math

import msgspec
from msgspec import Struct

from p2ptrain.coordination.bookkeeping import copy_to
from p2ptrain.coordination.contract import Context
from p2ptrain.coordination.decline import is_ruined
from p2ptrain.coordination.different_data.steps import freezes_statistics, steps_in_proportion
from p2ptrain.protocol.effects import (
    Adopt,
    Effect,
    Evaluate,
    Fresh,
    Note,
    OptimizerState,
    Publish,
    SendReport,
    Train,
)
from p2ptrain.protocol.inputs import Evaluated, LearnFailed, Published, Staged, Trained, TrainerReady
from p2ptrain.protocol.messages import Offer, Report
from p2ptrain.protocol.schedule import decay
from p2ptrain.protocol.types import OWN, Ref, Seconds
from p2ptrain.protocol.types import SNAPSHOT as SNAPSHOT

TAG = "keep"

MEASURING_SHARE, EARLY_SHARE = 0.005, 0.01
"""The share of time spent on evaluation for reports, and the most at the start of a run (guess)."""

QUICK_S: Seconds = 1.0
"""This much of an early evaluation does not count, because all of them together add only seconds."""

TARGET_SHARE = 0.03
"""The same share when a target loss must be noticed promptly (guess)."""

LR_SCALE_MIN = 1 / 64
"""The lowest learning rate factor, whether reached by halving or adopted from a peer (guess)."""


class BestCheckpoint:
    """The best local weights so far. `offer` is None until the first are published.

    reached: the lowest loss on the way to the present local weights. After a power cut it can be above the
        offer's, because the checkpoint can be older than the best weights.
    """

    def __init__(self, offer: Offer | None = None) -> None:
        self.offer = offer
        self.reached = offer.loss if offer else math.inf
        self._writing: list[tuple[float, float]] = []
        self._is_by_loss = True

    @property
    def is_writing(self) -> bool:
        return bool(self._writing)

    def propose(self, loss: float, lr_scale: float = 1.0, ref: Ref = OWN) -> list[Effect]:
        """Publish freshly evaluated weights if they are the best so far."""
        known = [known for known, _ in self._writing] + ([self.offer.loss] if self.offer else [])
        if loss >= min(known, default=math.inf):
            return []
        self._writing.append((loss, lr_scale))
        return [Publish(TAG, ref)]

    def replace(self, loss: float, lr_scale: float, ref: Ref) -> list[Effect]:
        """Publish freshly evaluated weights that are the best by another measure than this loss."""
        self._is_by_loss = False
        self._writing.append((loss, lr_scale))
        return [Publish(TAG, ref)]

    def on_written(self, event: Published | LearnFailed) -> Offer | None:
        """Complete the oldest proposal. Return the best offer, or None if publishing failed."""
        if not self._writing:
            return None
        measured = self._writing.pop(0)
        if isinstance(event, LearnFailed):
            return None
        # Better ones may have arrived meanwhile.
        if self.offer is None or measured[0] <= self.offer.loss or not self._is_by_loss:
            self.offer = Offer(event.blob, event.size_bytes, *measured)
            self.reached = self.offer.loss
        return self.offer


class Memory(Struct, frozen=True, omit_defaults=True):
    """State that survives a restart. `reached` is as in `BestCheckpoint`, if that is not the offer's loss."""

    keep: Offer | None
    lr_scale: float
    reached: float | None = None


class Progress:
    """The local training state that every strategy needs.

    step, samples: this node's totals.
    loss: the last validation loss of the local weights; inf before the first evaluation.
    training_loss: the mean of the last steps; NaN before the first.
    accuracy: evaluated with the loss; None if the task has none.
    lr_scale: multiplies the task's learning rate.
    chosen_scale: what that was before any divergence.
    discarded: the first steps, which went into a race and not into the weights.
    keep: the best local weights.
    snapshot_tag: the tag of the last evaluation that has asked for a snapshot.
    """

    def __init__(self) -> None:
        self.step = self.samples = 0
        self.loss = math.inf
        self.accuracy: float | None = None
        self.lr_scale = self.chosen_scale = 1.0
        self.discarded = 0
        self.keep = BestCheckpoint()
        self.snapshot_tag = ""
        self.training_loss = math.nan
        self._began: Seconds = 0.0
        self._reported: Seconds | None = None
        self._measuring_s: Seconds = 0.0
        self._others = 0

    def update(self, event: Trained | Staged | TrainerReady) -> None:
        """Record the trainer's position."""
        self.step, self.samples = event.step, event.samples
        if isinstance(event, Trained):
            self.training_loss = event.loss

    def has_diverged(self, ctx: Context) -> bool:
        """Return whether a language model is ruined though its loss is finite, and not merely overfitted."""
        best = self.keep.offer
        # Others' data can raise this member's loss by any amount.
        if best is None or ctx.manifest.task != "text" or ctx.has_partners_with_other_data:
            return False
        return is_ruined(self.loss, best.loss) and is_ruined(self.training_loss, best.loss)

    @property
    def setbacks_note(self) -> str:
        """What to add to the reason for finishing."""
        if not math.isfinite(self.loss) and self.keep.offer is not None:
            return "; it diverged at the end, so `export` takes the best weights"
        return (
            "; it diverged on the way, and was rolled back to good weights"
            if self.lr_scale < self.chosen_scale
            else ""
        )

    def is_due(self, now: Seconds, every_s: Seconds, share: float = MEASURING_SHARE) -> bool:
        """Return whether to evaluate again: every `every_s`, as long as that takes under `share` of the time.

        Early on the intervals only double, within `EARLY_SHARE`, so that users see the start of the curve.
        """
        if self._reported is None:
            self._began = self._reported = now
            return True
        affordable_s = min(self._measuring_s / share, self._reported - self._began)
        least_s = (self._measuring_s - QUICK_S) / max(share, EARLY_SHARE)
        if now - self._reported < max(every_s, affordable_s, least_s):
            return False
        self._reported = now
        return True

    def is_due_in(self, ctx: Context, every_s: Seconds) -> bool:
        """Return whether an evaluation is due. With a target loss, evaluations get more of the time."""
        if len(ctx.scores.others) > self._others:  # new data begins a new curve
            self._others, self._reported = len(ctx.scores.others), None
        share = MEASURING_SHARE if ctx.manifest.target_loss is None else TARGET_SHARE
        return self.is_due(ctx.now, every_s, share)

    @property
    def measures_quickly(self) -> bool:
        return self._measuring_s < QUICK_S

    def evaluate_if_due(self, ctx: Context, every_s: Seconds) -> list[Effect]:
        """Evaluate the local weights under the tag `own` if a report is due."""
        return self.evaluate("own") if self.is_due_in(ctx, every_s) else []

    def evaluate(self, tag: str) -> list[Effect]:
        """Evaluate a snapshot of the local weights while training continues."""
        self.snapshot_tag = tag
        return [copy_to(tag, SNAPSHOT, OWN), Evaluate(tag, (SNAPSHOT,))]

    def memory(self) -> bytes:
        """Return the best offer and the learning rate, for `resume`."""
        keep = self.keep
        is_behind = keep.offer is not None and keep.reached > keep.offer.loss
        return msgspec.msgpack.encode(Memory(keep.offer, self.lr_scale, keep.reached if is_behind else None))

    def resume(self, ctx: Context, ready: TrainerReady) -> None:
        """Resume from the trainer's position and the state that `memory` saved."""
        self.update(ready)
        if ready.memory:
            memory = msgspec.msgpack.decode(ready.memory, type=Memory)
            self.restore(ctx, memory.keep, memory.lr_scale)
            if memory.reached is not None:
                self.keep.reached = memory.reached

    def restore(self, ctx: Context, best: Offer | None, lr_scale: float) -> None:
        """Restore the state from a strategy's own memory format."""
        self.lr_scale, self.keep = lr_scale, BestCheckpoint(ctx.best_kept(best))
        self.keep.reached = max(self.keep.reached, best.loss if best else math.inf)

    def measure(self, event: Evaluated) -> bool:
        """Record an evaluation of the local weights, and return whether the loss is finite."""
        self.loss, self._measuring_s = event.losses[0], event.seconds
        self.accuracy = event.accuracies[0] if math.isfinite(event.accuracies[0]) else None
        return math.isfinite(self.loss)

    def propose(self) -> list[Effect]:
        """Publish the snapshot that `evaluate` evaluated if it is the best so far."""
        return self.keep.propose(self.loss, self.lr_scale, SNAPSHOT)

    def propose_common(self, ctx: Context, *, is_result: bool = False) -> list[Effect]:
        """Score that snapshot as the common model, and publish it if it is the best on everybody's data.

        A run's result is published unless it is clearly worse.
        """
        scores = ctx.scores
        scores.record(ctx.now, self.loss, self.accuracy)
        if self.keep.offer is None and not self.keep.is_writing:
            scores.take()
        elif not scores.take_if_best(is_result=is_result):
            return []
        return self.keep.replace(self.loss, self.lr_scale, SNAPSHOT)

    def on_measured(self, ctx: Context, event: Evaluated, seed: int | None) -> list[Effect]:
        """Handle the reply to `evaluate`: save and report the weights, or `recover` if they diverged."""
        return (self.propose() or self.report()) if self.measure(event) else self.recover(ctx, seed)

    def on_kept(self, event: Published | LearnFailed) -> list[Effect]:
        """Handle the reply to `propose` by reporting."""
        self.keep.on_written(event)
        return self.report()

    def report(self) -> list[Effect]:
        """Send a report, provided that the loss is known and finite."""
        if not math.isfinite(self.loss):
            return []
        return [SendReport(Report(self.step, self.samples, self.loss, self.accuracy, self.keep.offer))]

    def choose_scale(self, scale: float) -> list[Effect]:
        """Change the learning rate, and keep any halvings after divergence."""
        if scale == self.chosen_scale:
            return []
        self.lr_scale = scale * (self.lr_scale / self.chosen_scale)
        self.chosen_scale = scale
        return [Adopt("rate", OWN, lr_scale=self.lr_scale)]

    def diverge(self) -> Note:
        """Halve the learning rate after divergence, and return the event to log."""
        self.lr_scale = max(LR_SCALE_MIN * self.chosen_scale, 0.5 * self.lr_scale)
        return Note("diverged", {"step": self.step, "lr_scale": self.lr_scale})

    def recover(self, ctx: Context, seed: int | None = None, *, is_good: bool = True) -> list[Effect]:
        """Roll back to the best checkpoint, or reinitialise, at half the learning rate.

        `seed` is for reinitialising; None draws one. Pass `is_good=False` if the checkpoint diverged too.
        """
        note, best = self.diverge(), self.keep.offer
        if best is None or not is_good:
            return [note, Fresh(ctx.rng.getrandbits(32) if seed is None else seed, self.lr_scale)]
        return [note, Adopt("back", best.blob, OptimizerState.RESET, self.lr_scale)]

    def is_done(self, ctx: Context) -> bool:
        """Return whether this node has taken all planned steps, or the swarm has reached its tokens."""
        return 0 < ctx.manifest.steps <= self.step or ctx.count.is_reached

    def steps_left(self, ctx: Context, default: int) -> int:
        """Return the remaining steps, or `default` if the run has no planned length."""
        if ctx.count.planned:
            return max(0, ctx.count.planned - ctx.count.total)
        return max(0, ctx.manifest.steps - self.step) if ctx.manifest.steps else default

    def train(self, ctx: Context, steps: int) -> Train:
        """Train for a round of `steps`, or for the steps that remain."""
        return Train(min(steps, self.steps_left(ctx, steps)), self.step // steps, ahead=self._ahead(ctx))

    def _ahead(self, ctx: Context) -> int:
        """Return how far the schedule is from this member's own steps."""
        manifest, count = ctx.manifest, ctx.count
        if count.planned and manifest.corners:
            decayed = decay(manifest.corners, manifest.tokens, count.total * manifest.step_tokens)
            return round(decayed * count.planned) - self.step
        if count.planned and manifest.has_history:
            return count.total - self.step  # below 0 if its steps were small, or were lost
        return max(0, count.total - self.step)

    def train_together(self, ctx: Context, steps: int, *, scales: bool = True) -> Train:
        """Return a request for steps, with the gain that averaging with peers allows."""
        gain, apart = ctx.pacing.gain_in(ctx, scales=scales), round(ctx.pacing.stats.steps_apart or 0)
        return msgspec.structs.replace(
            self.train(ctx, steps),
            gain=gain,
            apart=apart,
            freezes_statistics=freezes_statistics(ctx, self.step, self.discarded),
            is_proportional=steps_in_proportion(ctx.manifest) and ctx.has_partners_with_other_data,
            discarded=self.discarded,
        )
