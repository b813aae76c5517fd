import math
from typing import Any

import psutil
import torch
from torch import Tensor

from p2ptrain.protocol import inputs
from p2ptrain.protocol.effects import Adopt, Checkpoint, Evaluate, Publish, Split, Train
from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.protocol.types import OWN, BlobId
from p2ptrain.trainer.check.context import Bench, TaskError, own_code
from p2ptrain.trainer.check.learning import take
from p2ptrain.trainer.engine import Engine
from p2ptrain.trainer.process.messages import Learning
from p2ptrain.trainer.weights import packing
from p2ptrain.trainer.weights.blobs import MemoryBlobs
from p2ptrain.trainer.weights.checkpoint import MemoryCheckpoints
from p2ptrain.trainer.weights.evaluate import Evaluator, Score
from p2ptrain.trainer.weights.importing import abbreviate
from p2ptrain.trainer.weights.vector import Vector

STEPS = 3
"""Steps taken before and after a checkpoint."""

EXAMPLES = 256
"""Test examples evaluated."""

ROUNDING = 1e-3
"""Relative tolerance: GPUs sum in a nondeterministic order (guess)."""

SPEED_S = 1.0
"""Minimum time for the speed measurement."""

CHANCE = "turn randomness off in evaluation mode, or give `evaluate` a generator with a fixed seed"


def check_evaluation(ctx: Bench) -> str:
    """Check that evaluation is deterministic and leaves the model unchanged."""
    net = ctx.fresh_model()
    loss_fn, name = ctx.task.evaluate or ctx.task.loss, "evaluate" if ctx.task.evaluate else "loss"
    examples = ctx.splits.test.first(EXAMPLES)
    probe = ctx.splits.validation.take(slice(2))
    with own_code("test data cannot be prepared"):
        few = examples.take(slice(min(8, len(examples))))
        batch = ctx.task.prepared(ctx.cfg, few, False)
    before = {name: value.clone() for name, value in net.state_dict().items() if isinstance(value, Tensor)}
    with torch.no_grad():
        take(ctx, net.eval(), batch, min(8, len(examples)), loss_fn, name)
    net.load_state_dict(before, strict=False)
    net.train()
    with own_code(f"`{name}` fails on test data"):
        evaluator = Evaluator(net, ctx.task, ctx.cfg, probe)
        scores = []
        for seed in (0, 0, 1):
            ctx.randomness.reseed(seed)
            scores.append(evaluator.score(examples))
    changed = [
        key
        for key, value in net.state_dict().items()
        if isinstance(value, Tensor) and not torch.equal(value.cpu(), before[key].cpu())
    ]
    if changed:
        raise TaskError(
            f"evaluation changes the model: {abbreviate(changed)}",
            "avoid net.train() and optimisers in `evaluate` or `loss`; update buffers only in training mode",
        )
    first, again, other = scores
    if not _same(ctx, first, again):
        raise TaskError(
            f"two evaluations of the same weights differ: loss {first.loss:.6g}, then {again.loss:.6g}",
            "use only torch's global random generator; " + CHANCE,
        )
    if not _same(ctx, first, other):
        raise TaskError(
            f"evaluation is random: loss {first.loss:.6g}, with another seed {other.loss:.6g}",
            CHANCE,
        )
    if not math.isfinite(first.loss):
        raise TaskError(f"the test loss is {first.loss} before any training")
    shown = f"loss {first.loss:.4g} ± {first.error:.2g}"
    return f"{shown} on {len(examples)} test examples, repeatable and without side effects"


def _same(ctx: Bench, one: Score, other: Score) -> bool:
    if math.isnan(one.loss) and math.isnan(other.loss):
        return True
    tolerance = 0.0 if ctx.device.type == "cpu" else ROUNDING * abs(one.loss)
    return abs(one.loss - other.loss) <= tolerance


class Peer:
    """An engine with in-memory blobs and checkpoints."""

    def __init__(self, ctx: Bench, checkpoints: MemoryCheckpoints | None = None) -> None:
        self._ctx = ctx
        self.blobs = MemoryBlobs()
        self.checkpoints = checkpoints or MemoryCheckpoints()
        with own_code("the trainer cannot be built"):
            self.engine = Engine(ctx.setup(codec="f32"), self.blobs, self.checkpoints)

    def do(self, effect: Learning) -> Any:
        with own_code("training fails"):
            outcome = self.engine.perform(effect)
        if isinstance(outcome, inputs.LearnFailed):
            raise TaskError(outcome.reason)
        return outcome

    def train(self, steps: int) -> None:
        self.do(Train(steps))

    def publish(self) -> BlobId:
        """Publish the local weights. Equal weights have equal ids."""
        blob: BlobId = self.do(Publish("check")).blob
        return blob

    def differs(self, own: BlobId, other: "Peer", theirs: BlobId) -> bool:
        """Return whether the weights differ by more than this device's rounding."""
        if own == theirs:
            return False
        if self._ctx.device.type == "cpu":
            return True
        self.blobs.take(theirs, other.blobs)
        reply = self.do(Evaluate("check", (own, theirs), examples_max=1))
        with self.blobs.open(own) as content:
            length = packing.norm(packing.decode(content, Vector(self._ctx.net).spec, "f32"))
        return bool(reply.distances[1] > ROUNDING * (1 + length))


def check_seed(ctx: Bench) -> str:
    """Train twice from the same seed."""
    first, second = Peer(ctx), Peer(ctx)
    for peer in (first, second):
        peer.train(2 * STEPS)
    own, other = first.publish(), second.publish()
    if first.differs(own, second, other):
        raise TaskError(
            f"two runs from the same seed differ after {2 * STEPS} steps",
            "use only torch's global random generator: it is seeded for each step",
        )
    ctx.figures["peer"] = first
    return f"two runs agree after {2 * STEPS} steps"


def check_resume(ctx: Bench) -> str:
    """Check that resuming from a checkpoint matches an uninterrupted run."""
    first = Peer(ctx)
    first.train(STEPS)
    first.do(Checkpoint(b""))
    second = Peer(ctx, first.checkpoints)
    for peer in (first, second):
        peer.train(STEPS)
    if first.differs(first.publish(), second, second.publish()):
        raise TaskError(
            "a run resumed from a checkpoint differs from an uninterrupted one",
            "keep the model's state in parameters and persistent buffers: nothing else is saved",
        )
    return f"a run stopped at step {STEPS} resumes exactly"


def check_weights(ctx: Bench) -> str:
    """Check that trained weights have the same loss on a fresh peer."""
    trained: Peer = ctx.figures["peer"]
    fresh = Peer(ctx)
    blob = trained.publish()
    fresh.blobs.take(blob, trained.blobs)
    with own_code("another peer refuses the weights"):
        fresh.engine.accept(blob)
    fresh.do(Adopt("check", blob))
    evaluate = Evaluate("check", (OWN,), Split.TEST, EXAMPLES)
    here, there = trained.do(evaluate).losses[0], fresh.do(evaluate).losses[0]
    if abs(here - there) > ROUNDING * abs(here):
        raise TaskError(
            f"trained weights have a loss of {here:.6g}, and {there:.6g} on a peer that received them",
            "keep the model's state in parameters and persistent buffers: nothing else is sent",
        )
    return "same loss on another peer"


def check_sample(ctx: Bench) -> str:
    if ctx.task.sample is None:
        return "none: `p2ptrain try` has nothing to show"
    net = ctx.fresh_model().eval()
    with own_code("`sample` fails"), torch.no_grad():
        try:
            ctx.task.sample(net, ctx.cfg, "")
        except P2PTrainError as error:
            return f"needs a prompt: {error.message}"
    return "shows something"


def check_speed(ctx: Bench) -> str:
    peer: Peer = ctx.figures["peer"]
    if ctx.device.type == "cpu":
        peer.engine.choose_threads()
    seconds, samples, steps = 0.0, 0, STEPS
    while seconds < SPEED_S:
        before = peer.engine.ready().samples
        trained = peer.do(Train(steps))
        seconds, samples = trained.seconds, trained.samples - before
        steps = min(2 * steps if seconds < SPEED_S / 4 else round(1.2 * steps * SPEED_S / seconds) + 1, 10**6)
    used = psutil.Process().memory_info().rss
    if ctx.device.type == "cuda":
        used = torch.cuda.max_memory_allocated(ctx.device)
    ctx.figures |= {"samples_per_s": samples / seconds, "memory_bytes": used}
    return f"{samples / seconds:,.0f} samples/s, {used / 1e6:,.0f} MB of memory"
