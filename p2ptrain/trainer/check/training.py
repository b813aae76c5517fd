"""Checks that a task learns, and that its training is reproducible, resumable and shareable."""

import math
import time
from typing import Any

import psutil
import torch
from torch import Tensor, nn

from p2ptrain.protocol import inputs
from p2ptrain.protocol.effects import Adopt, Checkpoint, Evaluate, Publish, Split, Train
from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.protocol.types import OWN, BlobId
from p2ptrain.trainer.check.context import CheckContext, TaskError, checked_code, shapes, track_layers
from p2ptrain.trainer.engine import Engine
from p2ptrain.trainer.experiment import check_best_by
from p2ptrain.trainer.export_files import storable
from p2ptrain.trainer.layers import LayerChain, model_input
from p2ptrain.trainer.process.messages import TrainerEffect
from p2ptrain.trainer.training import optimizer as optimizers
from p2ptrain.trainer.weights import importing, packing, plain
from p2ptrain.trainer.weights.blobs import MemoryBlobs
from p2ptrain.trainer.weights.checkpoint import MemoryCheckpoints
from p2ptrain.trainer.weights.evaluate import Evaluator, Score
from p2ptrain.trainer.weights.importing import abbreviate
from p2ptrain.trainer.weights.vector import Vector

BATCHES = 4
"""A parameter with no gradient in this many batches counts as unused."""

OVERFIT_STEPS = 200
OVERFIT_S = 10.0
OVERFIT_STEPS_MIN = 10
FALL_MIN, FALL_ENOUGH = 0.2, 0.5
"""Overfitting a batch passes if its loss falls by the first fraction, and stops early at the second (guesses:
a working model halves it)."""

DIVERGED = 10.0
"""A loss that grows by this factor, or becomes NaN, has diverged (guess)."""

ONE_LAYER = "`layerwise` and `pipeline` cannot use it"
LAYERS_HINT = (
    "only these two need layers: write the model as a sequence of modules, without branching on data"
)

SMOOTHING_STEPS = 5
"""Steps over which losses are averaged, to smooth out dropout and similar noise."""

STEPS = 3
"""Steps taken before and after a checkpoint."""

EXAMPLES = 256
"""Test examples evaluated."""

TOLERANCE = 1e-3
"""Relative tolerance: GPUs sum in a nondeterministic order (guess)."""

SPEED_S = 1.0
"""Minimum time for the speed measurement."""

RANDOMNESS_HINT = "turn randomness off in evaluation mode, or give `evaluate` a generator with a fixed seed"


def check_loss(ctx: CheckContext) -> str:
    batch = ctx.batch()
    net = ctx.net
    net.train()
    ctx.randomness.reseed(0)
    loss, metrics = _checked_loss(ctx, net, batch, ctx.batch_size, ctx.task.loss, "loss")
    if not torch.isfinite(loss).all():
        raise TaskError(
            f"the loss is {float(loss.detach().mean())} at the start, before any training",
            "look for log(0), 0/0 and unscaled inputs",
        )
    if not loss.requires_grad:
        raise TaskError(
            "the loss has no gradient: it does not depend on the parameters",
            "avoid .item(), .detach(), .data, argmax and torch.no_grad() between the model and the loss",
        )
    if loss.ndim == 0:
        note = "the loss is one value per batch, so its standard error can only be estimated"
        ctx.notes.append((note, "return one value per example: reduction='none'"))
    kind = "one value per example" if loss.ndim else "one value per batch"
    accuracy = "with accuracy" if "accuracy" in metrics else "without accuracy"
    return f"{float(loss.detach().mean()):.4g} at the start; {kind}, {accuracy}"


def _checked_loss(
    ctx: CheckContext, net: nn.Module, batch: Any, count: int, loss_fn: Any, name: str
) -> tuple[Tensor, dict[str, Tensor]]:
    """Return the loss and metrics of `count` examples. Raises TaskError if they are unusable."""
    with track_layers(net) as where:
        form = shapes(batch)
        with checked_code(
            lambda: f"{where() or f'`{name}`'} cannot take a batch of the shapes {form}",
            "check that the model, data and loss match",
        ):
            result = loss_fn(net, batch)
    loss, metrics = result if isinstance(result, tuple) and len(result) == 2 else (result, {})
    if not isinstance(loss, Tensor) or not isinstance(metrics, dict):
        what = type(result).__name__
        raise TaskError(
            f"`{name}` returns a {what}", "return the loss as a tensor, or (loss, {name: tensor})"
        )
    if not loss.is_floating_point():
        raise TaskError(f"`{name}` returns {loss.dtype}", "return a tensor of floats")
    if loss.ndim and len(loss) != count:
        raise TaskError(
            f"`{name}` returns {len(loss)} values for {count} examples",
            "return one value per example, or one for the batch",
        )
    accuracy = metrics.get("accuracy", 0.0)
    is_share = isinstance(accuracy, float) or (isinstance(accuracy, Tensor) and accuracy.ndim == 0)
    if not is_share and not (isinstance(accuracy, Tensor) and len(accuracy) == count):
        raise TaskError(
            f"the metric `accuracy` of `{name}` is {shapes(accuracy)}",
            "return a boolean per example, or the fraction that is correct",
        )
    return loss, metrics


def check_layers(ctx: CheckContext) -> str:
    """Split the model into layers, as the layerwise and pipeline strategies do."""
    net = ctx.fresh_model()
    batch = ctx.batch()
    net_input = model_input(ctx.task.loss, net, batch)
    if net_input is None:
        ctx.notes.append((f"the loss does not call the model with a single tensor: {ONE_LAYER}", LAYERS_HINT))
        ctx.figures["layers"] = 1
        return "one"
    chain = LayerChain(net, Vector(net, is_foreign=True).spec, net_input)
    with checked_code("the model cannot be run layer by layer"):
        results = []
        for compute in (net, chain.run):
            ctx.randomness.reseed(0)
            results.append(compute(net_input))
    if not torch.equal(*results):
        ctx.notes.append((f"the output differs when run layer by layer: {ONE_LAYER}", LAYERS_HINT))
    elif chain.notice:
        ctx.notes.append((chain.notice, LAYERS_HINT))
    ctx.figures["layers"] = len(chain)
    return f"{len(chain)}: the most peers that could share the model"


def check_gradient(ctx: CheckContext) -> str:
    """Check that every parameter gets a finite gradient."""
    net = ctx.fresh_model()
    trained = {name: value for name, value in net.named_parameters() if value.requires_grad}
    for number in range(BATCHES):
        loss = ctx.mean_loss(net, ctx.batch(number))
        with checked_code("the gradient cannot be computed"):
            loss.backward()  # type: ignore[no-untyped-call]
    without = [name for name, value in trained.items() if value.grad is None]
    if without:
        raise TaskError(
            f"these parameters never get a gradient: {abbreviate(without)}",
            "use them in the forward pass, leave them out, or set requires_grad=False",
        )
    gradients = {name: value.grad.to_dense() for name, value in trained.items() if value.grad is not None}
    non_finite = [name for name, gradient in gradients.items() if not gradient.isfinite().all()]
    if non_finite:
        raise TaskError(
            f"the loss is finite but its gradient is not: {abbreviate(non_finite)}",
            "look for sqrt(0), log(0), 0/0 and torch.where over them",
        )
    if not any(gradient.any() for gradient in gradients.values()):
        raise TaskError("the gradient is zero everywhere", "look for rounding, sign(), argmax or dead layers")
    return f"reaches all {len(trained)} tensors"


def check_optimizer(ctx: CheckContext) -> str:
    """Take a step and check that the optimiser's state can be saved."""
    net = ctx.fresh_model()
    vector = Vector(net, is_foreign=True)
    with checked_code("the optimiser cannot be built"):
        optimizer = optimizers.build(ctx.task, ctx.cfg, net, vector)
    if not isinstance(optimizer, torch.optim.Optimizer):
        raise TaskError(f"`optimizer` returns a {type(optimizer).__name__}, not a torch.optim.Optimizer")
    before = vector.flat.clone()
    ctx.mean_loss(net, ctx.batch()).backward()  # type: ignore[no-untyped-call]
    with checked_code("the optimiser cannot take a step", "use one whose step() needs no arguments"):
        optimizer.step()
    if torch.equal(before[: vector.spec.trainable], vector.flat[: vector.spec.trainable]):
        raise TaskError(
            "an optimiser step changes nothing",
            "check its learning rate, and that it was given the model's parameters",
        )
    with checked_code("the optimiser's state cannot be saved"):
        tensors, _ = optimizers.state(optimizer)
    return f"{type(optimizer).__name__}, state of {sum(t.nbytes for t in tensors.values()) / 1e6:.3g} MB"


def check_learning(ctx: CheckContext) -> str:
    """Overfit one batch. If the task's optimiser fails, try Adam to narrow down the cause."""
    own, steps = _overfit(ctx, own=True)
    shown = f"{own[0]:.4g} → {own[-1]:.4g} in {steps} steps"
    if _falls(own):
        return f"overfits one batch: loss {shown}"
    other, _ = _overfit(ctx, own=False)
    if not _falls(other):
        raise TaskError(
            f"the model cannot overfit even one batch: its loss goes {shown}",
            "check the sign of the loss, the labels, and that the model uses its inputs",
        )
    if not own[1] - own[0] <= DIVERGED * abs(own[0]):
        raise TaskError(f"training diverges: the loss of one batch goes {shown}", "lower the learning rate")
    raise TaskError(
        f"the loss of one batch hardly falls ({shown}), but Adam with a learning rate of 0.001 learns it",
        "choose another learning rate or optimiser",
    )


def _falls(losses: tuple[float, float]) -> bool:
    return losses[0] - losses[1] >= FALL_MIN * abs(losses[0])


def _overfit(ctx: CheckContext, own: bool) -> tuple[tuple[float, float], int]:
    """Train on one batch. Return its loss before and after, and the number of steps."""
    net = ctx.fresh_model()
    vector = Vector(net, is_foreign=True)
    optimizer: torch.optim.Optimizer = torch.optim.Adam(net.parameters(), 1e-3)
    if own:
        optimizer = optimizers.build(ctx.task, ctx.cfg, net, vector)
    batch = ctx.batch()
    losses: list[float] = []
    started = time.thread_time()  # CPU time, since the computer may be busy
    while len(losses) < OVERFIT_STEPS:
        ctx.randomness.reseed(len(losses))
        vector.gradient.zero_()
        with checked_code(f"training fails after {len(losses)} steps"):
            loss = ctx.mean_loss(net, batch)
            loss.backward()  # type: ignore[no-untyped-call]
            optimizer.step()
        vector.settle()
        losses.append(float(loss.detach()))
        fall = losses[0] - max(losses[-SMOOTHING_STEPS:])
        enough = len(losses) >= 2 * SMOOTHING_STEPS and fall >= FALL_ENOUGH * abs(losses[0])
        late = time.thread_time() - started > OVERFIT_S and len(losses) >= OVERFIT_STEPS_MIN
        if not math.isfinite(losses[-1]) or enough or late:
            break
    last = losses[-SMOOTHING_STEPS:]
    return (losses[0], sum(last) / len(last)), len(losses)


def check_evaluation(ctx: CheckContext) -> str:
    """Check that evaluation is deterministic and leaves the model unchanged."""
    net = ctx.fresh_model()
    loss_fn, name = ctx.task.evaluate or ctx.task.loss, "evaluate" if ctx.task.evaluate else "loss"
    examples = ctx.splits.test.first(EXAMPLES)
    probe = ctx.splits.validation.take(slice(2))
    with checked_code("test data cannot be prepared"):
        few = examples.take(slice(min(8, len(examples))))
        batch = ctx.task.prepared(ctx.cfg, few, False)
    before = plain.copied(storable(net.state_dict()))
    with torch.no_grad():
        _checked_loss(ctx, net.eval(), batch, min(8, len(examples)), loss_fn, name)
    importing.load_into(before, net)
    net.train()
    with checked_code(f"`{name}` fails on test data"):
        evaluator = Evaluator(net, ctx.task, ctx.cfg, probe)
        scores = []
        for seed in (0, 0, 1):
            ctx.randomness.reseed(seed)
            scores.append(evaluator.score(examples))
    after = plain.by_name(storable(net.state_dict()))
    changed = [name for name, one in plain.by_name(before).items() if not plain.are_equal(one, after[name])]
    if changed:
        raise TaskError(
            f"evaluation changes the model: {abbreviate(changed)}",
            "avoid net.train() and optimisers in `evaluate` or `loss`; update buffers only in training mode",
        )
    first, again, other = scores
    if not _same(ctx, first, again):
        raise TaskError(
            f"two evaluations of the same weights differ: loss {first.loss:.6g}, then {again.loss:.6g}",
            "use only torch's global random generator; " + RANDOMNESS_HINT,
        )
    if not _same(ctx, first, other):
        raise TaskError(
            f"evaluation is random: loss {first.loss:.6g}, with another seed {other.loss:.6g}",
            RANDOMNESS_HINT,
        )
    if not math.isfinite(first.loss):
        raise TaskError(f"the test loss is {first.loss} before any training")
    if ctx.task.best_by:
        check_best_by(ctx.task.best_by, first)
    shown = f"loss {first.loss:.4g} ± {first.error:.2g}"
    return f"{shown} on {len(examples)} test examples, repeatable and without side effects"


def _same(ctx: CheckContext, one: Score, other: Score) -> bool:
    if math.isnan(one.loss) and math.isnan(other.loss):
        return True
    tolerance = 0.0 if ctx.device.type == "cpu" else TOLERANCE * abs(one.loss)
    return abs(one.loss - other.loss) <= tolerance


class TrialPeer:
    """An engine with in-memory blobs and checkpoints."""

    def __init__(self, ctx: CheckContext, checkpoints: MemoryCheckpoints | None = None) -> None:
        self._ctx = ctx
        self.blobs = MemoryBlobs()
        self.checkpoints = checkpoints or MemoryCheckpoints()
        with checked_code("the trainer cannot be built"):
            self.engine = Engine(ctx.setup, self.blobs, self.checkpoints)

    def do(self, effect: TrainerEffect) -> Any:
        with checked_code("training fails"):
            outcome = self.engine.perform(effect)
        if isinstance(outcome, inputs.LearnFailed):
            raise TaskError(outcome.reason)
        return outcome

    def publish(self) -> BlobId:
        """Publish the local weights. Equal weights have equal ids."""
        blob: BlobId = self.do(Publish("check")).blob
        return blob

    def differs(self, own: BlobId, other: TrialPeer, theirs: BlobId) -> bool:
        """Return whether the weights differ by more than this device's rounding."""
        if own == theirs:
            return False
        if self._ctx.device.type == "cpu":
            return True
        self.blobs.share_from(theirs, other.blobs)
        reply = self.do(Evaluate("check", (own, theirs), examples_max=1))
        with self.blobs.open(own) as content:
            length = packing.norm(packing.decode(content, Vector(self._ctx.net).spec, "f32", has_extras=True))
        return bool(reply.distances[1] > TOLERANCE * (1 + length))


def check_seed(ctx: CheckContext) -> str:
    """Train twice from the same seed."""
    first, second = TrialPeer(ctx), TrialPeer(ctx)
    for peer in (first, second):
        peer.do(Train(2 * STEPS))
    own, other = first.publish(), second.publish()
    if first.differs(own, second, other):
        raise TaskError(
            f"two runs from the same seed differ after {2 * STEPS} steps",
            "use only torch's global random generator: it is seeded for each step",
        )
    ctx.figures["peer"] = first
    return f"two runs agree after {2 * STEPS} steps"


def check_resume(ctx: CheckContext) -> str:
    """Check that resuming from a checkpoint matches an uninterrupted run."""
    first = TrialPeer(ctx)
    first.do(Train(STEPS))
    first.do(Checkpoint(b""))
    second = TrialPeer(ctx, first.checkpoints)
    for peer in (first, second):
        peer.do(Train(STEPS))
    if first.differs(first.publish(), second, second.publish()):
        raise TaskError(
            "a run resumed from a checkpoint differs from an uninterrupted one",
            "keep the model's state in parameters and persistent buffers: nothing else is saved",
        )
    return f"a run stopped at step {STEPS} resumes exactly"


def check_weights(ctx: CheckContext) -> str:
    """Check that trained weights have the same loss on a fresh peer."""
    trained: TrialPeer = ctx.figures["peer"]
    fresh = TrialPeer(ctx)
    blob = trained.publish()
    fresh.blobs.share_from(blob, trained.blobs)
    with checked_code("another peer refuses the weights"):
        fresh.engine.accept(blob)
    fresh.do(Adopt("check", blob))
    evaluate = Evaluate("check", (OWN,), Split.TEST, EXAMPLES)
    here, there = trained.do(evaluate).losses[0], fresh.do(evaluate).losses[0]
    if abs(here - there) > TOLERANCE * abs(here):
        raise TaskError(
            f"trained weights have a loss of {here:.6g}, and {there:.6g} on a peer that received them",
            "keep the model's state in parameters and persistent buffers: nothing else is sent",
        )
    return "same loss on another peer"


def check_sample(ctx: CheckContext) -> str:
    if ctx.task.sample is None:
        return "none: `p2ptrain try` has nothing to show"
    net = ctx.fresh_model().eval()
    with checked_code("`sample` fails"), torch.no_grad():
        try:
            ctx.task.sample(net, ctx.cfg, "")
        except P2PTrainError as error:
            return f"needs a prompt: {error.message}"
    return "shows something"


def check_speed(ctx: CheckContext) -> str:
    peer: TrialPeer = ctx.figures["peer"]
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
