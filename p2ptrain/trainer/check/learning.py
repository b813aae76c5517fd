"""Checks that a task learns, and that its training is reproducible, resumable and shareable."""

import math
import time
from typing import Any

import torch
from torch import Tensor, nn

from p2ptrain.trainer.check.context import Bench, TaskError, layers, own_code, shapes
from p2ptrain.trainer.layers import Chain, entering
from p2ptrain.trainer.training import optimizer as optimizers
from p2ptrain.trainer.weights.importing import abbreviate
from p2ptrain.trainer.weights.vector import Vector

BATCHES = 4
"""A parameter with no gradient in this many batches counts as unused."""

OVERFIT_STEPS = 200
OVERFIT_S = 10.0
OVERFIT_STEPS_MIN = 10
FALL, ENOUGH = 0.2, 0.5
"""Overfitting a batch passes if its loss falls by the first fraction, and stops early at the second (guesses:
a working model halves it)."""

WILD = 10.0
"""A loss that grows by this factor, or becomes NaN, has diverged (guess)."""

ONE_LAYER = "`layerwise` and `pipeline` cannot use it"
SEQUENCE = "only these two need layers: write the model as a sequence of modules, without branching on data"

NOISE = 5
"""Steps over which losses are averaged, to smooth out dropout and similar noise."""


def check_loss(ctx: Bench) -> str:
    batch = ctx.batch()
    net = ctx.net
    net.train()
    ctx.randomness.reseed(0)
    loss, metrics = take(ctx, net, batch, ctx.batch_size, ctx.task.loss, "loss")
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


def take(
    ctx: Bench, net: nn.Module, batch: Any, count: int, loss_fn: Any, name: str
) -> tuple[Tensor, dict[str, Tensor]]:
    """Return the loss and metrics of `count` examples. Raises TaskError if they are unusable."""
    with layers(net) as where:
        form = shapes(batch)
        with own_code(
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


def check_layers(ctx: Bench) -> str:
    """Split the model into layers, as the layerwise and pipeline strategies do."""
    net = ctx.fresh_model()
    batch = ctx.batch()
    net_input = entering(ctx.task.loss, net, batch)
    if net_input is None:
        ctx.notes.append((f"the loss does not call the model with a single tensor: {ONE_LAYER}", SEQUENCE))
        ctx.figures["layers"] = 1
        return "one"
    chain = Chain(net, Vector(net).spec, net_input)
    with own_code("the model cannot be run layer by layer"):
        results = []
        for compute in (net, chain.run):
            ctx.randomness.reseed(0)
            results.append(compute(net_input))
    if not torch.equal(*results):
        ctx.notes.append((f"the output differs when run layer by layer: {ONE_LAYER}", SEQUENCE))
    elif chain.notice:
        ctx.notes.append((chain.notice, SEQUENCE))
    ctx.figures["layers"] = len(chain)
    return f"{len(chain)}: the most peers that could share the model"


def check_gradient(ctx: Bench) -> str:
    """Check that every parameter gets a finite gradient."""
    net = ctx.fresh_model()
    trained = {name: value for name, value in net.named_parameters() if value.requires_grad}
    for number in range(BATCHES):
        loss = ctx.mean_loss(net, ctx.batch(number))
        with own_code("the gradient cannot be computed"):
            loss.backward()  # type: ignore[no-untyped-call]
    without = [name for name, value in trained.items() if value.grad is None]
    if without:
        raise TaskError(
            f"these parameters never get a gradient: {abbreviate(without)}",
            "use them in the forward pass, leave them out, or set requires_grad=False",
        )
    non_finite = [
        name for name, value in trained.items() if value.grad is not None and not value.grad.isfinite().all()
    ]
    if non_finite:
        raise TaskError(
            f"the loss is finite but its gradient is not: {abbreviate(non_finite)}",
            "look for sqrt(0), log(0), 0/0 and torch.where over them",
        )
    if not any(float(value.grad.abs().max()) > 0 for value in trained.values() if value.grad is not None):
        raise TaskError("the gradient is zero everywhere", "look for rounding, sign(), argmax or dead layers")
    return f"reaches all {len(trained)} tensors"


def check_optimizer(ctx: Bench) -> str:
    """Take a step and check that the optimiser's state can be saved."""
    net = ctx.fresh_model()
    vector = Vector(net)
    with own_code("the optimiser cannot be built"):
        optimizer = optimizers.build(ctx.task, ctx.cfg, net, vector)
    if not isinstance(optimizer, torch.optim.Optimizer):
        raise TaskError(f"`optimizer` returns a {type(optimizer).__name__}, not a torch.optim.Optimizer")
    before = vector.flat.clone()
    ctx.mean_loss(net, ctx.batch()).backward()  # type: ignore[no-untyped-call]
    with own_code("the optimiser cannot take a step", "use one whose step() needs no arguments"):
        optimizer.step()
    if torch.equal(before[: vector.spec.trainable], vector.flat[: vector.spec.trainable]):
        raise TaskError(
            "an optimiser step changes nothing",
            "check its learning rate, and that it was given the model's parameters",
        )
    with own_code("the optimiser's state cannot be saved"):
        tensors, _ = optimizers.state(optimizer)
    return f"{type(optimizer).__name__}, state of {sum(t.nbytes for t in tensors.values()) / 1e6:.3g} MB"


def check_learning(ctx: Bench) -> str:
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
    if not own[1] - own[0] <= WILD * abs(own[0]):
        raise TaskError(f"training diverges: the loss of one batch goes {shown}", "lower the learning rate")
    raise TaskError(
        f"the loss of one batch hardly falls ({shown}), but Adam with a rate of 0.001 learns it",
        "choose another learning rate or optimiser",
    )


def _falls(losses: tuple[float, float]) -> bool:
    return losses[0] - losses[1] >= FALL * abs(losses[0])


def _overfit(ctx: Bench, own: bool) -> tuple[tuple[float, float], int]:
    """Train on one batch. Return its loss before and after, and the number of steps."""
    net = ctx.fresh_model()
    vector = Vector(net)
    optimizer: torch.optim.Optimizer = torch.optim.Adam(net.parameters(), 1e-3)
    if own:
        optimizer = optimizers.build(ctx.task, ctx.cfg, net, vector)
    batch = ctx.batch()
    losses: list[float] = []
    started = time.thread_time()  # CPU time, since the computer may be busy
    while len(losses) < OVERFIT_STEPS:
        ctx.randomness.reseed(len(losses))
        vector.gradient.zero_()
        with own_code(f"training fails after {len(losses)} steps"):
            loss = ctx.mean_loss(net, batch)
            loss.backward()  # type: ignore[no-untyped-call]
            optimizer.step()
        vector.settle()
        losses.append(float(loss.detach()))
        enough = len(losses) >= 2 * NOISE and losses[0] - max(losses[-NOISE:]) >= ENOUGH * abs(losses[0])
        late = time.thread_time() - started > OVERFIT_S and len(losses) >= OVERFIT_STEPS_MIN
        if not math.isfinite(losses[-1]) or enough or late:
            break
    last = losses[-NOISE:]
    return (losses[0], sum(last) / len(last)), len(losses)
