"""The optimiser Muon."""

from collections.abc import Callable, Iterable
from math import sqrt
from typing import Any

import torch
from torch import Tensor, nn, optim

from p2ptrain.trainer.training.lean import zeros_in_one_block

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


class Muon(optim.Optimizer):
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
        momentum_dtype: of the hidden matrices' momentum. bf16 is enough: a step changes it by a twentieth,
            and only its direction is used.
    """

    is_quick = False
    dtype = momentum_dtype = torch.float32

    def __init__(self, groups: Iterable[dict[str, Any]], lr: float = 1e-3, weight_decay: float = 0.0) -> None:
        defaults = {"lr": lr, "weight_decay": weight_decay, "momentum": MUON_MOMENTUM, "orthogonal": False}
        super().__init__(groups, defaults | {"lead": 0.0})

    def allocate(self) -> None:
        """Create the state that is missing, which the first step would do otherwise."""
        for group in self.param_groups:
            missing = [one for one in group["params"] if not self.state[one]]
            if not group["orthogonal"]:
                for one in missing:
                    _begin_adam(one, self.state[one])
            elif missing:
                for one, mean in zip(missing, zeros_in_one_block(missing, self.momentum_dtype), strict=True):
                    self.state[one]["mean"] = mean

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Torch would bring the momentum to the device in float32, for which there may be no room."""
        if self.momentum_dtype == torch.float32:
            return super().load_state_dict(state_dict)
        rest = dict(state_dict["state"])
        means = {}
        for group, saved in zip(self.param_groups, state_dict["param_groups"], strict=True):
            for one, index in zip(group["params"], saved["params"], strict=True):
                if group["orthogonal"] and index in rest:
                    means[one] = rest.pop(index)["mean"]
        super().load_state_dict(state_dict | {"state": rest})
        self.allocate()
        for one, mean in means.items():
            self.state[one]["mean"].copy_(mean)

    @torch.no_grad()
    def step(self) -> None:  # type: ignore[override]  # the trainer passes no closure
        for group in self.param_groups:
            trained = [parameter for parameter in group["params"] if parameter.grad is not None]
            lead = max(group["lead"], QUICK_LEAD * self.is_quick)
            if group["orthogonal"]:
                self._muon(trained, group, lead)
                continue
            rate = group["lr"] * (QUICK_ADAM_RATE if self.is_quick else 1.0)
            for parameter in trained:
                _adam(parameter.mul_(1 - rate * group["weight_decay"]), self.state[parameter], rate, lead)

    def _muon(self, trained: list[Any], group: dict[str, Any], lead: float) -> None:
        alike: dict[torch.Size, list[Any]] = {}
        for parameter in trained:
            state = self.state[parameter]
            if not state:
                state["mean"] = torch.zeros_like(parameter.grad, dtype=self.momentum_dtype)
            state["mean"].lerp_(parameter.grad.to(self.momentum_dtype), 1 - group["momentum"])
            alike.setdefault(parameter.shape, []).append(parameter)
        for shape, parameters in alike.items():
            count = max(1, AT_ONCE[parameters[0].device.type] // shape.numel())
            for at in range(0, len(parameters), count):
                self._move(parameters[at : at + count], group, lead)

    def _move(self, alike: list[Any], group: dict[str, Any], lead: float) -> None:
        """Update matrices of one shape as a batch, or else one by one if memory is short."""
        share = (1 + lead) * (1 - MUON_MOMENTUM)
        try:
            matrices = (
                self.state[one]["mean"].lerp(one.grad.to(self.momentum_dtype), share).flatten(1)
                for one in alike
            )
            updates = orthogonalised(torch.stack([one.to(self.dtype) for one in matrices]))
        except torch.OutOfMemoryError:
            if len(alike) == 1:
                raise
        else:
            rate = group["lr"] * RMS * sqrt(max(updates.shape[1:]))
            for one, update in zip(alike, updates, strict=True):
                one.mul_(1 - group["lr"] * group["weight_decay"]).sub_(update.reshape(one.shape), alpha=rate)
            return
        for one in alike:
            self._move([one], group, lead)


def _begin_adam(parameter: Tensor, state: dict[str, Any]) -> None:
    state.update(step=0, mean=torch.zeros_like(parameter), square=torch.zeros_like(parameter))


def _adam(parameter: Any, state: dict[str, Any], rate: float, lead: float) -> None:
    if not state:
        _begin_adam(parameter, state)
    state["step"] += 1
    first, second = ADAMW_BETAS
    tensors = [
        one if one.ndim else one[None] for one in (parameter, parameter.grad, state["mean"], state["square"])
    ]
    parts = -(-parameter.numel() // AT_ONCE[parameter.device.type]) or 1
    for weights, gradient, mean, square in zip(*(one.chunk(parts) for one in tensors), strict=True):
        update = mean.lerp_(gradient, 1 - first) / (1 - first ** state["step"])
        spread = square.lerp_(gradient.square(), 1 - second) / (1 - second ** state["step"])
        weights.addcdiv_(
            update.lerp_(gradient, lead * (1 - first)), spread.sqrt_().add_(EPSILON), value=-rate
        )


def orthogonalised(matrices: Tensor) -> Tensor:
    """Bring all singular values near 1 by Newton-Schulz iteration. Shape (count, rows, columns)."""
    if matrices.shape[1] > matrices.shape[2]:  # the wide form has the smaller Gram matrix
        return orthogonalised(matrices.mT.contiguous()).mT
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
