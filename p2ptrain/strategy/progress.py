"""How far this peer is and how good its weights are: what its reports say.

The best own weights: what is on offer, and what is being written to take its place.
"""

import math

import msgspec
from msgspec import Struct

from p2ptrain.protocol.effects import (
    Adopt,
    Combine,
    Effect,
    Evaluate,
    Fresh,
    Note,
    OptimizerState,
    Publish,
    Tell,
    Train,
)
from p2ptrain.protocol.inputs import Evaluated, LearnFailed, Published, Staged, Trained, TrainerReady
from p2ptrain.protocol.messages import Offer, Report
from p2ptrain.protocol.types import OWN, Ref, Seconds, Slot
from p2ptrain.strategy.contract import Context

TAG = "keep"


class BestCheckpoint:
    """Grows better only.

    offer: the best so far; None before the first.
    """

    __slots__ = (
        "_writing",
        "offer",
    )

    def __init__(self, offer: Offer | None = None) -> None:
        self.offer = offer
        self._writing: list[tuple[float, float]] = []

    @property
    def is_writing(self) -> bool:
        """Whether better weights are being written."""
        return bool(self._writing)

    def propose(self, loss: float, lr_scale: float = 1.0, ref: Ref = OWN) -> list[Effect]:
        """Write weights, whose loss was just measured, if they are the best so far."""
        known = [known for known, _ in self._writing] + ([self.offer.loss] if self.offer else [])
        if loss >= min(known, default=math.inf):
            return []
        self._writing.append((loss, lr_scale))
        return [Publish(TAG, ref)]

    def on_written(self, event: Published | LearnFailed) -> Offer | None:
        """What was proposed first is offered, with the loss measured then, or could not be written."""
        if not self._writing:
            return None
        measured = self._writing.pop(0)
        if isinstance(event, LearnFailed):
            return None
        if self.offer is None or measured[0] <= self.offer.loss:  # better ones may have come in between
            self.offer = Offer(event.blob, event.size_bytes, *measured)
        return self.offer


MEASURING_SHARE = 0.005
"""Of the time, for reports (guess)."""

TARGET_SHARE = 0.03
"""The same where a target is to be noticed soon after it is reached (guess)."""

SNAPSHOT = Slot(Ref("snapshot"))

LR_SCALE_MIN = 1 / 64
"""No rate is halved more often than six times, or adopted from so careful a peer (guess)."""


class Memory(Struct, frozen=True):
    """What survives a restart of the program."""

    keep: Offer | None
    lr_scale: float


class Progress:
    """The own part of a strategy's state.

    step, samples: taken since the beginning of this peer's work.
    loss: of the own weights, as measured last; inf before that.
    accuracy: measured with it; None where the task has none.
    lr_scale: multiplies the task's learning rate.
    keep: the best own weights.
    """

    __slots__ = (
        "_began",
        "_measuring_s",
        "_reported",
        "accuracy",
        "keep",
        "loss",
        "lr_scale",
        "samples",
        "step",
    )

    def __init__(self) -> None:
        self.step = self.samples = 0
        self.loss = math.inf
        self.accuracy: float | None = None
        self.lr_scale = 1.0
        self.keep = BestCheckpoint()
        self._began: Seconds = 0.0
        self._reported: Seconds | None = None
        self._measuring_s: Seconds = 0.0

    def take(self, event: Trained | Staged | TrainerReady) -> None:
        """Steps were taken."""
        self.step, self.samples = event.step, event.samples

    def is_due(self, now: Seconds, every_s: Seconds, share: float = MEASURING_SHARE) -> bool:
        """Say whether the own weights are to be measured again: so often, if it takes little of the time.

        Who looks on wants to see the beginning too: it never takes longer than all of the time before.
        """
        if self._reported is None:
            self._began = self._reported = now
            return True
        little_s = min(self._measuring_s / share, self._reported - self._began)
        if now - self._reported < max(every_s, little_s):
            return False
        self._reported = now
        return True

    def is_due_in(self, ctx: Context, every_s: Seconds) -> bool:
        """Like `is_due`, with the share of the time that the swarm's aim calls for."""
        share = MEASURING_SHARE if ctx.manifest.target_loss is None else TARGET_SHARE
        return self.is_due(ctx.now, every_s, share)

    def look_if_due(self, ctx: Context, every_s: Seconds) -> list[Effect]:
        """Measure the own weights under the tag `own`, if it is time for a report."""
        return self.look("own") if self.is_due_in(ctx, every_s) else []

    def look(self, tag: str) -> list[Effect]:
        """Measure the weights of now; training may go on meanwhile."""
        return [Combine(tag, SNAPSHOT, ((1.0, OWN),)), Evaluate(tag, (SNAPSHOT,))]

    def memory(self) -> bytes:
        """Return the best offer and the learning rate, for `resume`."""
        return msgspec.msgpack.encode(Memory(self.keep.offer, self.lr_scale))

    def resume(self, ctx: Context, ready: TrainerReady) -> None:
        """Go on where the trainer stands, with what `memory` kept."""
        self.take(ready)
        if ready.memory:
            memory = msgspec.msgpack.decode(ready.memory, type=Memory)
            self.lr_scale, self.keep = memory.lr_scale, BestCheckpoint(ctx.best_kept(memory.keep))

    def measure(self, event: Evaluated) -> bool:
        """Note what the own weights are worth; say whether they are finite."""
        self.loss, self._measuring_s = event.losses[0], event.seconds
        self.accuracy = event.accuracies[0] if math.isfinite(event.accuracies[0]) else None
        return math.isfinite(self.loss)

    def propose(self) -> list[Effect]:
        """Write the weights that `look` measured, if they are the best so far."""
        return self.keep.propose(self.loss, self.lr_scale, SNAPSHOT)

    def on_measured(self, ctx: Context, event: Evaluated, seed: int | None) -> list[Effect]:
        """Answer `look`: keep and report the weights, or `recover` if they are useless."""
        return (self.propose() or self.tell()) if self.measure(event) else self.recover(ctx, seed)

    def on_kept(self, event: Published | LearnFailed) -> list[Effect]:
        """Answer `propose`: report."""
        self.keep.on_written(event)
        return self.tell()

    def tell(self) -> list[Effect]:
        """Report; nothing before the first measurement."""
        if not math.isfinite(self.loss):
            return []
        return [Tell(Report(self.step, self.samples, self.loss, self.accuracy, self.keep.offer))]

    def diverge(self) -> Note:
        """Training diverged: halve the learning rate, and say so."""
        self.lr_scale = max(LR_SCALE_MIN, 0.5 * self.lr_scale)
        return Note("diverged", {"step": self.step, "lr_scale": self.lr_scale})

    def recover(self, ctx: Context, seed: int | None = None, *, is_good: bool = True) -> list[Effect]:
        """Training diverged: go back to the best own weights, or begin anew; and more carefully.

        Args:
            ctx: of now.
            seed: of a new beginning; None: by chance.
            is_good: False: from the best weights it diverged again.
        """
        note, best = self.diverge(), self.keep.offer
        if best is None or not is_good:
            return [note, Fresh(ctx.rng.getrandbits(32) if seed is None else seed, self.lr_scale)]
        return [note, Adopt("back", best.blob, OptimizerState.RESET, self.lr_scale)]

    def is_done(self, ctx: Context) -> bool:
        """Say whether all steps that were agreed are taken."""
        return 0 < ctx.manifest.steps <= self.step

    def train(self, ctx: Context, steps: int) -> Train:
        """Take a round of so many steps, or what is left."""
        left = ctx.manifest.steps - self.step if ctx.manifest.steps else steps
        return Train(min(steps, left), self.step // steps)

    def train_together(self, ctx: Context, steps: int, *, scales: bool = True) -> Train:
        """Like `train`, for weights that are averaged with others': the steps are as long as that allows."""
        return msgspec.structs.replace(self.train(ctx, steps), gain=ctx.pacing.gain_in(ctx, scales=scales))
