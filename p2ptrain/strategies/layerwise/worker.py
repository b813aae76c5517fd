"""The worker role: check the global weights, train a block, then evaluate and publish it."""

import math
from enum import StrEnum
from functools import partial

from msgspec import Struct

from p2ptrain.coordination.base_strategy import RESULT_CHOSEN, STEPS_DONE
from p2ptrain.coordination.bookkeeping import RequestTags, describe_claim
from p2ptrain.coordination.claims import TOLERANCE, is_acceptable
from p2ptrain.coordination.contract import Context, Event
from p2ptrain.coordination.global_weights import NewestWeights
from p2ptrain.coordination.layer_blocks import Block, ranges_of
from p2ptrain.coordination.offer_check import OfferCheck
from p2ptrain.coordination.progress import Progress
from p2ptrain.protocol.effects import Adopt, Effect, Evaluate, Guide, Note, OptimizerState, Publish, Train
from p2ptrain.protocol.inputs import Evaluated, Layer, LearnFailed, Published, Trained
from p2ptrain.protocol.messages import Offer
from p2ptrain.protocol.types import OWN, PeerId, Seconds
from p2ptrain.strategies.layerwise.protocol import LEFT_MAX, STEPS_MAX, Config, Job, LossMode, Result, Round

FETCH_TRIES = 3

TRAINING_MODES = ("local", "global", "whole")
"""Training modes, in fallback order for models that do not support one. Only the block is ever published."""


class Phase(StrEnum):
    """The worker's phase. The node may be coordinating at the same time."""

    WAIT = "waiting for layers to train"
    ALONE = "training the whole model alone"
    CHECK = "checking the global weights"
    TRAIN = "training its layers"
    PUBLISH = "evaluating and publishing its layers"
    SETTLE = "local steps done, waiting for peers"
    DONE = "done"


PHASES = {
    (Phase.WAIT, "no peer available"): Phase.ALONE,
    (Phase.WAIT, "assignment received"): Phase.CHECK,
    (Phase.WAIT, STEPS_DONE): Phase.SETTLE,
    (Phase.ALONE, "steps taken"): Phase.WAIT,
    (Phase.CHECK, "weights are good"): Phase.TRAIN,
    (Phase.CHECK, "weights bad or unavailable"): Phase.WAIT,
    (Phase.CHECK, "nothing is left to train"): Phase.WAIT,
    (Phase.TRAIN, "steps taken"): Phase.PUBLISH,
    (Phase.TRAIN, "training failed"): Phase.WAIT,
    (Phase.PUBLISH, "layers published"): Phase.WAIT,
    (Phase.PUBLISH, "nothing to publish"): Phase.WAIT,
    (Phase.SETTLE, RESULT_CHOSEN): Phase.DONE,
}


class BlockJob(Struct):
    """An assignment in progress. A `job` without steps only takes the weights.

    begun: the local step at its start.
    seconds, loss: the training time, and the validation loss afterwards.
    failures: failed downloads of its weights.
    is_void: the weights were gone when training was due to start.
    """

    author: PeerId
    plan: Round
    job: Job
    begun: int = 0
    seconds: Seconds = 0.0
    loss: float = math.nan
    failures: int = 0
    is_void: bool = False


class BlockWorker:
    """Runs one assignment at a time.

    newest: the last global weights that passed the check.
    next, work: the queued and the current assignment.
    result: the last result, until new global weights are adopted.
    is_held: the last assignment failed, so the next should wait a little.
    """

    def __init__(self, config: Config, layers: tuple[Layer, ...], own: Progress) -> None:
        self.phase = Phase.WAIT
        self.newest = NewestWeights()
        self.next: BlockJob | None = None
        self.work: BlockJob | None = None
        self.result: Result | None = None
        self.is_held = False
        self._config, self._layers, self._own = config, layers, own
        self._tag = RequestTags()
        self._check, self._checked = OfferCheck(), ""
        self._has_diverged = False
        self._fallback = 0

    def advance(self, cause: str) -> None:
        self.phase = PHASES[self.phase, cause]

    def has_begun(self, plan: Round) -> bool:
        """Return whether this round was taken up, under any coordinator."""
        if self.work is not None and (self.work.plan.round, self.work.plan.base) == (plan.round, plan.base):
            return True
        weights = self.newest.weights
        return weights is not None and (self.newest.round, weights.blob) == (plan.round, plan.base)

    def start_job(self, ctx: Context, work: BlockJob) -> list[Effect]:
        """Start an assignment, checking its weights unless they have already passed."""
        self.work, self.next, self.is_held = work, None, False
        self._tag.advance()
        self.advance("assignment received")
        plan, newest = work.plan, self.newest.weights
        if newest is not None and self._checked == plan.base == newest.blob:
            return self._accept(ctx, work, newest.loss)
        evaluate = Evaluate(self._tag("look"), (plan.base,), examples_max=self._config.examples)
        decide = partial(self._on_checked, ctx, work)
        return self._check.begin(
            ctx, work.author, Offer(plan.base, plan.size_bytes, plan.loss), evaluate, decide
        )

    def handle(self, ctx: Context, event: Event) -> list[Effect]:
        """Handle an event. The assignment is over when the phase returns to `WAIT`."""
        work = self.work
        if work is None:
            return []
        match event, self.phase:
            case _, Phase.CHECK:
                return self._check.handle(event) or []
            case Trained(), Phase.TRAIN:
                return self._on_trained(work, event)
            case Evaluated(), Phase.PUBLISH if event.tag == self._tag("show"):
                return self._on_evaluated(work, event)
            case Published(), Phase.PUBLISH if event.tag == self._tag("show"):
                return self._on_written(work, event)
            case LearnFailed(), _ if event.tag in (self._tag("look"), self._tag("show")):
                return self._on_learn_failed(work)
            case LearnFailed(tag="train"), Phase.TRAIN:
                return self._on_refused(event)
            case _:
                return []

    def _end(self, cause: str, *, is_held: bool = False) -> list[Effect]:
        self.advance(cause)
        self.work, self.is_held = None, is_held
        return []

    # -- checking the global weights ---------------------------------------------------------------

    def _on_fetch_failed(self, ctx: Context, work: BlockJob) -> list[Effect]:
        work.failures += 1
        if work.failures < FETCH_TRIES and ctx.trusts(work.author) and self.next is None:
            self.next = work
        return self._end("weights bad or unavailable", is_held=True)

    def _on_checked(self, ctx: Context, work: BlockJob, event: Evaluated | None) -> list[Effect]:
        if event is None:
            return self._on_fetch_failed(ctx, work)
        loss, error = event.losses[0], event.errors[0]
        known = self.newest.weights.loss if self.newest.weights else math.inf
        claimed = work.plan.loss
        if is_acceptable(loss, error, claimed, known, TOLERANCE):
            self._checked = work.plan.base
            return self._accept(ctx, work, loss)
        charged = ctx.blame(work.author, describe_claim(claimed, loss), loss)
        return [*charged, *self._end("weights bad or unavailable", is_held=True)]

    def _accept(self, ctx: Context, work: BlockJob, loss: float) -> list[Effect]:
        """Adopt the global weights and train the assigned block."""
        plan, own = work.plan, self._own
        self.newest.set(plan.round, Offer(plan.base, plan.size_bytes, loss, own.lr_scale))
        self.result = None
        steps = min(work.job.steps, self._config.round_steps or STEPS_MAX, own.steps_left(ctx, LEFT_MAX))
        state, scale = OptimizerState.KEEP, None
        if self._has_diverged:
            self._has_diverged, state, scale = False, OptimizerState.RESET, own.lr_scale
        effects: list[Effect] = [Adopt(self._tag("look"), plan.base, state, scale)]
        if own.is_due_in(ctx, self._config.report_s) or steps == 0:
            # `loss` is that of a sample, but peers check reports on all examples.
            effects += own.evaluate("own")
        if steps == 0:
            return [*effects, *self._end("nothing is left to train")]
        self.advance("weights are good")
        work.begun = own.step
        return [*effects, Train(steps, plan.round, self._guide(work.job.block))]

    def _guide(self, block: Block) -> Guide | None:
        mode = TRAINING_MODES[self._fallback]
        if block == (0, len(self._layers)) or mode == "whole":
            return None
        return Guide(layers=block, local=self._config.mode is LossMode.LOCAL and mode == "local")

    # -- training and publishing -------------------------------------------------------------------

    def _on_trained(self, work: BlockJob, event: Trained) -> list[Effect]:
        work.seconds = event.seconds
        if work.is_void:
            return self._end("training failed")
        self.advance("steps taken")
        return [Evaluate(self._tag("show"), (OWN,), examples_max=self._config.examples)]

    def _on_evaluated(self, work: BlockJob, event: Evaluated) -> list[Effect]:
        own = self._own
        work.loss = event.losses[0]
        if not math.isfinite(work.loss):
            self._has_diverged = True
            return [own.diverge(), *self._end("nothing to publish")]
        if own.step <= work.begun:
            return self._end("nothing to publish")
        ranges = ranges_of(self._layers, work.job.block)
        return [Publish(self._tag("show"), OWN, ranges=ranges)]

    def _on_written(self, work: BlockJob, event: Published) -> list[Effect]:
        steps = self._own.step - work.begun
        self.result = Result(event.blob, event.size_bytes, work.loss, steps, work.seconds)
        return self._end("layers published")

    def _on_refused(self, event: LearnFailed) -> list[Effect]:
        """Fall back to the next training mode, because the model does not support this one."""
        before, self._fallback = self._fallback, min(self._fallback + 1, len(TRAINING_MODES) - 1)
        note = Note("guide_refused", {"manner": TRAINING_MODES[before], "reason": event.reason})
        return [note, *self._end("training failed", is_held=True)]

    def _on_learn_failed(self, work: BlockJob) -> list[Effect]:
        """Handle evicted weights or a full disk."""
        if self.phase is Phase.PUBLISH:
            return self._end("nothing to publish", is_held=True)
        work.is_void = True
        return []
