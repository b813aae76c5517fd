"""The lean step of a language model: weights are cast once, and gradients are accumulated in place.

Under plain autocast, each micro-batch casts every matrix to 16 bits, casts its gradient back and adds that to
the sum. This moves 24 bytes a parameter, which takes a small GPU almost as long as the matrix products. Here
the products read a 16-bit copy that is made once a step, and add to the float32 gradient themselves.

Only plain `nn.Linear` and `nn.Embedding` are affected, and only within `LeanWeights.applied`.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.functional import embedding, linear

ALIGNMENT = 128
"""Each copy starts at a multiple of so many values, which the fastest kernels require."""


class LeanWeight(NamedTuple):
    """Stands in for a matrix during a step.

    values: its copy in `dtype`; or the matrix itself, which is then cast at each use.
    gradient: the float32 sum to add to; None if the matrix is frozen.
    """

    values: Tensor
    gradient: Tensor | None
    dtype: torch.dtype


def lean_form(weight: Tensor) -> LeanWeight | None:
    """Return what stands in for a linear layer's matrix, for code that does not call the layer."""
    return getattr(weight, "lean_form", None)


def add_product(total: Tensor, left: Tensor, right: Tensor) -> None:
    """Add `left @ right` to a float32 matrix in place. The factors may have 16 bits."""
    if left.dtype == total.dtype:
        total.addmm_(left, right)
    elif total.is_cuda:
        torch.addmm(total, left, right, out_dtype=total.dtype, out=total)
    else:
        total.add_(left @ right)


# The compiler would take `add_product` apart into a product and a sum. An operator stays whole.
_library = torch.library.Library("p2ptrain", "FRAGMENT")  # type: ignore[no-untyped-call]
_library.define("add_product(Tensor(a!) total, Tensor left, Tensor right) -> ()")  # type: ignore[no-untyped-call]
_library.impl("add_product", add_product, "CompositeExplicitAutograd")  # type: ignore[no-untyped-call]
_library.impl("add_product", lambda *_: None, "Meta")  # type: ignore[no-untyped-call]


class _Product(torch.autograd.Function):
    """A matrix product that adds its weight's gradient in place.

    `weight` is only there so that the backward pass runs even if `inputs` needs no gradient.
    """

    @staticmethod
    def forward(ctx: Any, inputs: Tensor, weight: Tensor, values: Tensor, gradient: Tensor) -> Tensor:
        ctx.save_for_backward(inputs, values)
        ctx.gradient = gradient  # autograd would refuse a saved tensor that other layers change
        return linear(inputs, values.to(inputs.dtype))

    @staticmethod
    def backward(ctx: Any, *slopes: Tensor) -> tuple[Tensor, None, None, None]:
        inputs, values = ctx.saved_tensors
        rows = slopes[0].reshape(-1, values.shape[0])
        add = torch.ops.p2ptrain.add_product if torch.compiler.is_compiling() else add_product
        add(ctx.gradient, rows.T, inputs.reshape(-1, values.shape[1]))
        return (rows @ values.to(rows.dtype)).view(inputs.shape), None, None, None


class _Lookup(torch.autograd.Function):
    """Torch's own would fill a whole table with zeros for each micro-batch."""

    @staticmethod
    def forward(ctx: Any, tokens: Tensor, weight: Tensor, padding: int | None) -> Tensor:
        ctx.save_for_backward(tokens)
        ctx.gradient = weight.grad
        ctx.padding = padding
        return embedding(tokens, weight)

    @staticmethod
    def backward(ctx: Any, *slopes: Tensor) -> tuple[None, None, None]:
        tokens = ctx.saved_tensors[0].flatten()
        rows = slopes[0].reshape(len(tokens), -1)
        if ctx.padding is not None:
            rows = rows * (tokens != ctx.padding)[:, None]
        ctx.gradient.index_add_(0, tokens, rows)
        return None, None, None


class _LeanLinear(nn.Linear):
    lean: LeanWeight

    def forward(self, input: Tensor) -> Tensor:
        values, gradient, dtype = self.lean
        if dtype != torch.float32 and not torch.is_autocast_enabled(input.device.type):
            return linear(input, self.weight, self.bias)  # the model wants this layer exact
        if gradient is None:
            return linear(input, values, self.bias)
        output: Tensor = _Product.apply(input.to(dtype), self.weight, values, gradient)
        return output if self.bias is None else output + self.bias.to(dtype)


class _LeanEmbedding(nn.Embedding):
    def forward(self, input: Tensor) -> Tensor:
        rows: Tensor = _Lookup.apply(input, self.weight, self.padding_idx)
        return rows


class LeanWeights:
    """Switches a model's layers to the lean step. Its parameters' gradients must exist.

    Attributes:
        is_enabled: False once the lean step has failed its check on this device.
    """

    def __init__(self, net: nn.Module) -> None:
        self._linears = [one for one in net.modules() if type(one) is nn.Linear and _has_own_weight(one)]
        self._tables = [one for one in net.modules() if type(one) is nn.Embedding and _is_plain_table(one)]
        self._copies: list[Tensor] = []
        self._keeps_copies = True
        self.is_enabled = True

    @property
    def has_biases(self) -> bool:
        return any(layer.bias is not None for layer in self._linears)

    @property
    def keeps_copies(self) -> bool:
        """The copies take 2 bytes a parameter. Without them, a matrix is cast whenever it is used."""
        return self._keeps_copies

    @keeps_copies.setter
    def keeps_copies(self, keeps: bool) -> None:
        self._keeps_copies = keeps
        self.release()

    def release(self) -> None:
        """Free the copies until the next step."""
        self._copies = []

    @contextmanager
    def applied(self, dtype: torch.dtype) -> Iterator[None]:
        """Surround the forward and backward passes of a step, during which the weights must not change."""
        cast = self._cast(dtype)
        try:
            for layer, values in zip(self._linears, cast, strict=True):
                gradient = layer.weight.grad if layer.weight.requires_grad else None
                vars(layer)["lean"] = vars(layer.weight)["lean_form"] = LeanWeight(values, gradient, dtype)
                layer.__class__ = _LeanLinear  # as torch's parametrisations do; names and hooks stay
            for table in self._tables:
                table.__class__ = _LeanEmbedding
            yield
        finally:
            for layer in self._linears:
                layer.__class__ = nn.Linear
                vars(layer).pop("lean", None)
                vars(layer.weight).pop("lean_form", None)
            for table in self._tables:
                table.__class__ = nn.Embedding

    def _cast(self, dtype: torch.dtype) -> list[Tensor]:
        weights = [layer.weight.detach() for layer in self._linears]
        if dtype == torch.float32 or not self._keeps_copies or not weights:
            self.release()
            return weights
        if not self._copies or self._copies[0].dtype != dtype:
            self._copies = zeros_in_one_block(weights, dtype)
        for copy, weight in zip(self._copies, weights, strict=True):
            copy.copy_(weight)
        return self._copies


def zeros_in_one_block(like: list[Tensor], dtype: torch.dtype) -> list[Tensor]:
    """Allocated one by one, long-lived matrices would leave gaps all over a GPU's memory."""
    sizes = [one.numel() + -one.numel() % ALIGNMENT for one in like]
    places = torch.split(like[0].new_zeros(sum(sizes), dtype=dtype), sizes)
    return [place[: one.numel()].view(one.shape).data for place, one in zip(places, like, strict=True)]


def _has_own_weight(layer: nn.Linear | nn.Embedding) -> bool:
    """Return whether a layer's weight is a plain float32 parameter.

    A weight that a hook computes, or a frozen one in 16 bits, is left alone.
    """
    return type(layer.weight) is nn.Parameter and layer.weight.dtype == torch.float32


def _is_plain_table(table: nn.Embedding) -> bool:
    has_options = table.max_norm is not None or table.scale_grad_by_freq or table.sparse
    return _has_own_weight(table) and table.weight.requires_grad and not has_options
