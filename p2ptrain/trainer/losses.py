"""Losses that many tasks share."""

from contextlib import nullcontext
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, one_hot

from p2ptrain.trainer.training.lean import add_product, lean_gradient

LOGITS_AT_ONCE = 1 << 25
CPU_LOGITS_AT_ONCE = 1 << 22
TOKENS_MIN = 128
"""The size of a chunk. With fewer tokens, reading the output layer would take longer than multiplying."""

_SMALLEST = {torch.bfloat16: 2.0**-126, torch.float16: 2.0**-24}
"""A smaller chance would be 0, and its loss infinite. The gradient does not depend on it."""


def classification(net: nn.Module, batch: tuple[Tensor, Tensor]) -> tuple[Tensor, dict[str, Tensor]]:
    """Return the cross-entropy in nats and whether the prediction is correct, both per example.

    Args:
        net: returns logits of shape (examples, classes).
        batch: inputs, and int64 labels of shape (examples,) or probabilities of shape (examples, classes).
    """
    inputs, classes = batch
    scores = net(inputs)
    losses = cross_entropy(scores, classes, reduction="none")
    truth = classes if classes.ndim == 1 else classes.argmax(1)
    return losses, {"accuracy": scores.argmax(1) == truth}


def smoothed(labels: Tensor, classes: int, share: float) -> Tensor:
    """Apply label smoothing (Szegedy 2015): `share`, from 0 to 1, is spread evenly over all classes.

    `labels` is int64 of any shape. The result has an extra dimension of size `classes`.
    """
    return one_hot(labels, classes) * (1 - share) + share / classes


class TrainedRows(NamedTuple):
    """The rows of a frozen output layer that are trained all the same."""

    ids: slice | Tensor
    values: Tensor


def next_token(
    hidden: Tensor, weight: Tensor, targets: Tensor, rows: TrainedRows | None = None
) -> tuple[Tensor, Tensor]:
    """Apply an output layer and the cross-entropy in chunks, so that the logits never exist in full.

    Args:
        hidden: shape (tokens, width).
        weight: shape (vocabulary, width).
        targets: int64, shape (tokens,).
        rows: they replace those of `weight`, and get the gradient.

    Returns:
        Each token's loss in nats, and the likeliest token, which is found only without gradients.
    """
    kind = hidden.device.type
    dtype = torch.get_autocast_dtype(kind) if _is_autocast(kind) else weight.dtype
    with torch.autocast(kind, enabled=False) if _is_autocast(kind) else nullcontext():
        hidden = hidden.to(dtype)
        values = weight.detach().to(dtype)
        if rows is not None:
            values.data[rows.ids] = rows.values.data.to(dtype)
        if torch.is_grad_enabled():
            ids, trained = rows or (None, weight)
            return _NextToken.apply(hidden, trained, targets, values, lean_gradient(weight), ids), targets[:0]
        found = []
        for part in _chunks(hidden, weight):
            logits = hidden[part] @ values.T
            found.append((cross_entropy(logits.float(), targets[part], reduction="none"), logits.argmax(1)))
        return torch.cat([losses for losses, _ in found]), torch.cat([best for _, best in found])


def _is_autocast(kind: str) -> bool:
    return torch.amp.autocast_mode.is_autocast_available(kind) and torch.is_autocast_enabled(kind)


def _chunks(hidden: Tensor, weight: Tensor) -> list[slice]:
    logits = CPU_LOGITS_AT_ONCE if hidden.device.type == "cpu" else LOGITS_AT_ONCE
    size = max(TOKENS_MIN, logits // len(weight))
    return [slice(at, at + size) for at in range(0, len(hidden), size)]


def _nats_and_error(hidden: Tensor, weight: Tensor, targets: Tensor) -> tuple[Tensor, Tensor]:
    """Return the losses in float32, and their gradients in the logits, which take the logits' memory."""
    if hidden.dtype.itemsize == 2:
        # These kernels compute in float32 within, and move a quarter of the bytes of the way below.
        error = (hidden @ weight.T).softmax(1)
        right = error.gather(1, targets[:, None]).float().clamp_min(_SMALLEST[error.dtype])
        # 16 bits cannot tell a likely token's chance from 1, but they can hold all the others'.
        wrong = error.scatter_(1, targets[:, None], 0).sum(1, keepdim=True, dtype=torch.float32)
        return (wrong / right).log1p()[:, 0], error.scatter_(1, targets[:, None], -wrong.to(error.dtype))
    logits = weight @ hidden.T  # a CPU multiplies faster with short rows (measured)
    shifted = logits.sub_(logits.amax(0, keepdim=True))
    right = shifted.gather(0, targets[None])
    total = shifted.exp_().sum(0, keepdim=True)
    nats = total.log() - right
    error = torch.mul(shifted, total.reciprocal(), out=logits)
    return nats[0].float(), error.scatter_(0, targets[None], (-nats).expm1().to(error.dtype)).T


class _NextToken(torch.autograd.Function):
    """A token's gradient in its logits is its softmax, less 1 at the target, so nothing is computed twice.

    That error is kept in the weight's type for the weight's gradient, and not at all if the weight is frozen.
    `values` is the weight in the type of `hidden`. Its gradient is added to `total`, if that is given.
    With `ids`, `weight` is only these rows of it.
    """

    @staticmethod
    def forward(
        ctx: Any,
        hidden: Tensor,
        weight: Tensor,
        targets: Tensor,
        values: Tensor,
        total: Tensor | None,
        ids: slice | Tensor | None,
    ) -> Tensor:
        losses, slopes, errors = [], [], []
        for part in _chunks(hidden, values):
            nats, error = _nats_and_error(hidden[part], values, targets[part])
            losses.append(nats)
            slopes.append(error @ values)
            if ctx.needs_input_grad[1]:
                errors.append(error if ids is None else error[:, ids].clone())
        ctx.parts = _chunks(hidden, values)
        ctx.total = total
        ctx.save_for_backward(torch.cat(slopes), hidden if errors else None, *errors)
        return torch.cat(losses)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        slopes, hidden, *errors = ctx.saved_tensors
        factors = gradients[0][:, None]
        total = None
        for part, error in zip(ctx.parts, errors, strict=False):
            scaled = (hidden[part] * factors[part]).to(error.dtype)
            if ctx.total is not None:
                add_product(ctx.total, error.T, scaled)
            elif total is None:
                total = (error.T @ scaled).float()  # 16 bits are too few to sum many chunks
            elif error.dtype == torch.float32:
                total.addmm_(error.T, scaled)
            else:
                total.add_(error.T @ scaled)
        return (slopes * factors).to(slopes.dtype), total, None, None, None, None
