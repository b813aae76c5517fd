"""The lean step of a language model: weights are rounded once, and gradients are accumulated in place.

Under plain autocast, each micro-batch casts every matrix to 16 bits, casts its gradient back and adds that to
the sum. This moves 24 bytes a parameter, which takes a small GPU almost as long as the matrix products. Here
the products read the matrices' own upper halves (`halves.py`), and add to the float32 gradient themselves.

Only plain `nn.Linear` and `nn.Embedding` are affected, and only within `LeanWeights.applied`.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.functional import embedding, linear

from p2ptrain.trainer.training.halves import halved

HALVES_FROM = 3
"""With fewer micro-batches in a step, casting a matrix at each use moves fewer bytes than halving it."""


def lean_gradient(weight: Tensor) -> Tensor | None:
    """Return the float32 sum to which a product adds a matrix's gradient; None if autograd does that."""
    return getattr(weight, "lean_gradient", None)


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
    """A matrix product that adds its weight's gradient in place."""

    @staticmethod
    def forward(ctx: Any, inputs: Tensor, weight: Tensor, gradient: Tensor) -> Tensor:
        ctx.save_for_backward(inputs, weight)
        ctx.gradient = gradient  # autograd would refuse a saved tensor that other layers change
        return linear(inputs, weight.to(inputs.dtype))

    @staticmethod
    def backward(ctx: Any, *slopes: Tensor) -> tuple[Tensor, None, None]:
        inputs, weight = ctx.saved_tensors
        rows = slopes[0].reshape(-1, weight.shape[0])
        add = torch.ops.p2ptrain.add_product if torch.compiler.is_compiling() else add_product
        add(ctx.gradient, rows.T, inputs.reshape(-1, weight.shape[1]))
        return (rows @ weight.to(rows.dtype)).view(inputs.shape), None, None


class _Lookup(torch.autograd.Function):
    """Torch's own would fill a whole table with zeros for each micro-batch."""

    @staticmethod
    def forward(ctx: Any, tokens: Tensor, weight: Tensor, padding: int | None) -> Tensor:
        ctx.save_for_backward(tokens)
        ctx.gradient = weight.grad
        ctx.padding = padding
        return embedding(tokens, weight).float()

    @staticmethod
    def backward(ctx: Any, *slopes: Tensor) -> tuple[None, None, None]:
        tokens = ctx.saved_tensors[0].flatten()
        rows = slopes[0].reshape(len(tokens), -1)
        if ctx.padding is not None:
            rows = rows * (tokens != ctx.padding)[:, None]
        ctx.gradient.index_add_(0, tokens, rows)
        return None, None, None


class _LeanLinear(nn.Linear):
    """lean_weight: the weight without its gradient, whose other type would stop torch's compiler."""

    lean_weight: Tensor
    lean_dtype: torch.dtype
    lean_gradient: Tensor | None

    def forward(self, input: Tensor) -> Tensor:
        dtype = self.lean_dtype
        if dtype != torch.float32 and not torch.is_autocast_enabled(input.device.type):
            return linear(input, self.weight.float(), self.bias)  # the model wants this product in float32
        if self.lean_gradient is None:
            return linear(input, self.weight, self.bias)
        output: Tensor = _Product.apply(input.to(dtype), self.lean_weight, self.lean_gradient)
        return output if self.bias is None else output + self.bias.to(dtype)


class _LeanEmbedding(nn.Embedding):
    def forward(self, input: Tensor) -> Tensor:
        rows: Tensor = _Lookup.apply(input, self.weight, self.padding_idx)
        return rows


class LeanWeights:
    """Switches a model's layers to the lean step. Its parameters' gradients must exist.

    Attributes:
        is_enabled: False once the lean step has failed its check on this device.
        halves: whether steps in bf16 halve the matrices. Otherwise each is cast whenever it is used.
    """

    def __init__(self, net: nn.Module) -> None:
        self._linears = [one for one in net.modules() if type(one) is nn.Linear and _has_own_weight(one)]
        self._tables = [one for one in net.modules() if type(one) is nn.Embedding and _is_plain_table(one)]
        others = set(net.modules()) - {*self._linears, *self._tables}
        shared = {weight for one in others for weight in one.parameters(recurse=False)}
        weights = dict.fromkeys(one.weight for one in self._linears)
        self._matrices: list[Any] = [one for one in weights if one not in shared and one.is_contiguous()]
        self.is_enabled = self.halves = True

    @property
    def has_biases(self) -> bool:
        return any(layer.bias is not None for layer in self._linears)

    @contextmanager
    def applied(self, dtype: torch.dtype, *, is_plain: bool = False) -> Iterator[None]:
        """Surround the forward and backward passes of a step, during which the weights must not change.

        With `is_plain`, torch's own backward pass runs on the same rounded weights. The vocabulary's tables
        stay lean even then, as there is no room for second gradients of their size.
        """
        of_tables = {table.weight.shape for table in self._tables}
        with halved(self._matrices if self.halves and dtype == torch.bfloat16 else []):
            try:
                for layer in self._linears:
                    is_lean = layer.weight.requires_grad and (not is_plain or layer.weight.shape in of_tables)
                    gradient = layer.weight.grad if is_lean else None
                    weight = layer.weight.detach().requires_grad_(is_lean)  # or no backward pass might run
                    vars(layer).update(lean_weight=weight, lean_dtype=dtype, lean_gradient=gradient)
                    vars(layer.weight).update(lean_gradient=gradient)
                    layer.__class__ = _LeanLinear  # as torch's parametrisations do; names and hooks stay
                for table in self._tables:
                    table.__class__ = _LeanEmbedding
                yield
            finally:
                for layer in self._linears:
                    layer.__class__ = nn.Linear
                    for name in ("lean_weight", "lean_dtype", "lean_gradient"):
                        vars(layer).pop(name, None)
                    vars(layer.weight).pop("lean_gradient", None)
                for table in self._tables:
                    table.__class__ = nn.Embedding


def _has_own_weight(layer: nn.Linear | nn.Embedding) -> bool:
    """Return whether a layer's weight is a plain float32 parameter.

    A weight that a hook computes, or a frozen one in 16 bits, is left alone.
    """
    return type(layer.weight) is nn.Parameter and layer.weight.dtype == torch.float32


def _is_plain_table(table: nn.Embedding) -> bool:
    has_options = table.max_norm is not None or table.scale_grad_by_freq or table.sparse
    return _has_own_weight(table) and not has_options
