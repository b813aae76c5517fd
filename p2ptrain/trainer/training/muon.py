"""The optimiser Muon."""

from collections.abc import Callable, Iterable
from math import sqrt
from typing import Any

import torch
from torch import Tensor, nn

from p2ptrain.trainer.training.small_state import SmallStateOptimizer

POLYNOMIAL = (3.4445, -4.775, 2.0315)
ITERATIONS = 5
MUON_MOMENTUM = 0.95
"""All three as in Jordan 2024 and in torch."""

ADAMW_BETAS = (0.9, 0.99)
RMS = 0.2
"""Root mean square of a typical AdamW update (Liu 2025)."""

QUICK_LEAD, QUICK_ADAM_RATE = 3.0, 2.0
"""The least lead of a quick Muon, and the factor for the rate of its AdamW part (measured on small GPTs)."""

AT_ONCE = {"cpu": 1 << 20, "cuda": 1 << 24, "mps": 1 << 24}
"""Values that are updated together. They bound a step's own memory, and a CPU gains nothing from more."""

BAND = 96
"""Rows of a symmetric product that are computed at once (measured)."""

Product = Callable[[Tensor, Tensor], Tensor]

EPSILON = 1e-8
_WITH_MATRIX = (nn.Linear, nn.Conv1d, nn.Conv2d, nn.Conv3d)


def muon_groups(net: nn.Module) -> list[dict[str, Any]]:
    """Split the trained parameters: embeddings, the output layer and vectors first, then hidden matrices."""
    outer = [module.weight for module in net.modules() if isinstance(module, nn.Embedding | nn.EmbeddingBag)]
    outer += [module.weight for module in net.modules() if isinstance(module, _WITH_MATRIX)][-1:]
    groups: dict[bool, list[nn.Parameter]] = {False: [], True: []}
    for parameter in net.parameters():
        if parameter.requires_grad:
            is_matrix = parameter.ndim > 1 and len(parameter) > 1
            groups[is_matrix and not any(parameter is one for one in outer)].append(parameter)
    return [{"params": found, "orthogonal": is_hidden} for is_hidden, found in groups.items()]


class Muon(SmallStateOptimizer):
    """Muon for groups marked `orthogonal` and AdamW for the rest, both with decoupled weight decay.

    Muon replaces a matrix's momentum with the nearest orthogonal matrix (Jordan 2024). Updates are scaled to
    match AdamW's (Liu 2025, arXiv 2502.16982), so one learning rate serves both.

    A group's `lead` adds the newest gradient to the update this many more times, as in quasi-hyperbolic
    momentum.

    `torch.optim.Muon` takes the same steps, but rejects convolutions and always computes in bf16, which is 23
    times slower on a CPU without bf16 instructions (measured, 512 x 128).

    Attributes:
        is_quick: whether it lags less behind the gradient; see `QUICK_LEAD`.
        dtype: of the orthogonalisation.
    """

    is_quick = False
    dtype = torch.float32

    def __init__(self, groups: Iterable[dict[str, Any]], lr: float = 1e-3, weight_decay: float = 0.0) -> None:
        defaults = {"lr": lr, "weight_decay": weight_decay, "momentum": MUON_MOMENTUM, "orthogonal": False}
        super().__init__(groups, defaults | {"lead": 0.0})

    def moments(self, group: dict[str, Any]) -> tuple[str, ...]:
        return ("mean",) if group["orthogonal"] else ("mean", "square")

    @torch.no_grad()
    def step(self) -> None:  # type: ignore[override]  # the trainer passes no closure
        self.allocate()
        for group in self.param_groups:
            trained = [parameter for parameter in group["params"] if parameter.grad is not None]
            lead = max(group["lead"], QUICK_LEAD * self.is_quick)
            if group["orthogonal"]:
                self._muon(trained, group, lead)
                continue
            rate = group["lr"] * (QUICK_ADAM_RATE if self.is_quick else 1.0)
            for parameter in trained:
                self._adam(parameter.mul_(1 - rate * group["weight_decay"]), group, rate, lead)

    def _muon(self, trained: list[Any], group: dict[str, Any], lead: float) -> None:
        alike: dict[torch.Size, list[Any]] = {}
        for parameter in trained:
            alike.setdefault(parameter.shape, []).append(parameter)
        for shape, parameters in alike.items():
            count = max(1, AT_ONCE[parameters[0].device.type] // shape.numel())
            for at in range(0, len(parameters), count):
                some = parameters[at : at + count]
                self._move(some, self._directions(some, group, lead), group)

    def _directions(self, alike: list[Any], group: dict[str, Any], lead: float) -> Tensor:
        """Update the momentum of matrices of one shape, and return what is to be orthogonalised.

        Rounding it to the nearest bf16 is enough: a step changes it by a twentieth.
        """
        directions: Tensor = alike[0].new_empty(len(alike), *alike[0].shape, dtype=self.state_dtype)
        for one, direction in zip(alike, directions, strict=True):
            stored, gradient = self.state[one]["mean"], self.clipped(one.grad, self.state_dtype)
            mean = stored.to(one.device).lerp_(gradient, 1 - group["momentum"])
            torch.lerp(mean, gradient, (1 + lead) * (1 - MUON_MOMENTUM), out=direction)
            if self.is_in_ram:
                stored.copy_(mean)
        return directions.flatten(2)

    def _move(self, alike: list[Any], directions: Tensor, group: dict[str, Any]) -> None:
        """Update matrices of one shape as a batch, or else one by one if memory is short."""
        try:
            updates = orthogonalised(directions.to(self.dtype))
        except torch.OutOfMemoryError:
            if len(alike) == 1:
                raise
        else:
            rate = group["lr"] * RMS * sqrt(max(updates.shape[1:]))
            for one, update in zip(alike, updates, strict=True):
                one.mul_(1 - group["lr"] * group["weight_decay"]).sub_(update.reshape(one.shape), alpha=rate)
            return
        for one, direction in zip(alike, directions, strict=True):
            self._move([one], direction[None], group)

    def _adam(self, parameter: Any, group: dict[str, Any], rate: float, lead: float) -> None:
        step = self.state[parameter]["step"] = self.state[parameter].get("step", 0) + 1
        first, second = ADAMW_BETAS
        for weights, gradient, mean, square in self.parts(parameter, group, step):
            update = mean.lerp_(gradient, 1 - first) / (1 - first**step)
            spread = square.lerp_(gradient.square(), 1 - second) / (1 - second**step)
            weights.addcdiv_(
                update.lerp_(gradient, lead * (1 - first)), spread.sqrt_().add_(EPSILON), value=-rate
            )


def orthogonalised(matrices: Tensor) -> Tensor:
    """Bring all singular values near 1 by Newton-Schulz iteration. Shape (count, rows, columns)."""
    if matrices.shape[1] > matrices.shape[2]:  # the wide form has the smaller Gram matrix
        return orthogonalised(matrices.mT if matrices.is_cuda else matrices.mT.contiguous()).mT
    wide: Tensor = matrices / torch.linalg.matrix_norm(matrices, keepdim=True).clamp_min(EPSILON)
    is_exact = wide.device.type == "cpu" and wide.dtype == torch.float32
    times = _mirrored if is_exact and wide.shape[1] > 2 * BAND else torch.bmm
    if is_exact and wide.shape[2] >= 2 * wide.shape[1]:
        return _factor(times(wide, wide.mT), times).bmm(wide)
    for _ in range(ITERATIONS):
        wide = wide.baddbmm(_higher_terms(times(wide, wide.mT), times), wide, beta=POLYNOMIAL[0])
    return wide


def _higher_terms(gram: Tensor, times: Product) -> Tensor:
    _, cubic, quintic = POLYNOMIAL
    if times is torch.bmm:  # in one operation, since 16 bits would round the product
        return gram.baddbmm(gram, gram, beta=cubic, alpha=quintic)
    return times(gram, gram).mul_(quintic).add_(gram, alpha=cubic)


def _factor(gram: Tensor, times: Product) -> Tensor:
    """Return what all iterations multiply a wide matrix by. That is less work, but needs every bit of f32."""
    product = None
    for left in reversed(range(ITERATIONS)):
        factor = _higher_terms(gram, times)
        factor.diagonal(dim1=1, dim2=2).add_(POLYNOMIAL[0])
        product = factor if product is None else factor.bmm(product)  # mirrored, it has 40 times the error
        gram = times(times(factor, gram), factor) if left else gram
    assert product is not None
    return product


def _mirrored(left: Tensor, right: Tensor) -> Tensor:
    """Return a product that is known to be symmetric, from its bands up to the diagonal."""
    count, rows, _ = left.shape
    product = left.new_empty(count, rows, rows)
    for begin in range(0, rows, BAND):
        end = begin + BAND
        band = product[:, begin:end, :end] = left[:, begin:end].bmm(right[:, :, :end])
        product[:, :begin, begin:end] = band[:, :, :begin].mT
    return product
