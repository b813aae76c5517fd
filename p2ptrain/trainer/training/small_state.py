"""Optimisers whose state can take half of the usual memory, and can wait in RAM between a GPU's steps.

A step brings the state to the device a part at a time, and computes in float32 as ever. It is stored as bf16,
with stochastic rounding: a mean over a thousand steps would never move if it were rounded to the nearest.
"""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Any

import torch
from torch import Tensor, optim
from torch.optim.adamw import adamw

AT_ONCE = {"cpu": 1 << 18, "cuda": 1 << 22, "mps": 1 << 22}
"""Values that are updated together. They bound a step's own memory."""

ALIGNMENT = 128
"""Each tensor starts at a multiple of so many values, which the fastest kernels require."""

_STRIDES = 40_503, 27_145
"""What the thresholds of rounding advance by in a step, out of 2 ** 16: the golden ratio, and the root of 2.

Such a sequence covers all thresholds more evenly than random numbers do, and a checkpoint need not hold it.
"""


class SmallStateOptimizer(optim.Optimizer):
    """Keeps moments of its parameters' shapes.

    Attributes:
        state_dtype: float32 or bf16. Set it before the first step.
        is_in_ram: whether the moments of a GPU's parameters are on the CPU.
        clipping: multiplies each part of the gradient as it is read, which spares a pass over the whole.
    """

    state_dtype = torch.float32
    is_in_ram = False
    clipping: Tensor | None = None

    def moments(self, group: dict[str, Any]) -> tuple[str, ...]:
        """Return their names in a group's state."""
        raise NotImplementedError

    def allocate(self, parameters: Iterable[Tensor] | None = None) -> None:
        """Create the missing state of these, or of all with a gradient; in RAM if the GPU has no room."""
        if parameters is None:
            parameters = (
                one for group in self.param_groups for one in group["params"] if one.grad is not None
            )
        missing = {one for one in parameters if not self.state.get(one)}
        with suppress(torch.OutOfMemoryError):
            return self._place(missing, in_ram=self.is_in_ram)
        self._place({*self.state, *missing}, in_ram=True)

    def move(self, *, to_ram: bool) -> None:
        """Move the state. It stays in RAM if the GPU has no room."""
        if to_ram != self.is_in_ram:
            with suppress(torch.OutOfMemoryError):
                self._place(set(self.state), in_ram=to_ram)

    def _place(self, parameters: set[Tensor], *, in_ram: bool) -> None:
        """Allocated one by one, the moments would leave gaps all over a GPU's memory."""
        moments = [
            (one, name)
            for group in self.param_groups
            for one in group["params"]
            for name in self.moments(group) * (one in parameters)
        ]
        if moments:
            sizes = [one.numel() + -one.numel() % ALIGNMENT for one, _ in moments]
            device = "cpu" if in_ram else moments[0][0].device
            block = torch.zeros(sum(sizes), dtype=self.state_dtype, device=device)
            for (one, name), place in zip(moments, torch.split(block, sizes), strict=True):
                moment, state = place[: one.numel()].view(one.shape).data, self.state[one]
                state[name] = moment.copy_(state[name]) if name in state else moment
        self.is_in_ram = in_ram

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Torch would bring a small state to the device in float32, for which there may be no room."""
        if self.state_dtype == torch.float32:
            return super().load_state_dict(state_dict)
        super().load_state_dict(state_dict | {"state": {}})
        ours = [(group, one) for group in self.param_groups for one in group["params"]]
        self.allocate(ours[index][1] for index in state_dict["state"])
        for index, saved in state_dict["state"].items():
            group, one = ours[index]
            for name, value in saved.items():
                if name in self.moments(group):
                    self.state[one][name].copy_(value)
                else:
                    self.state[one][name] = value.cpu() if isinstance(value, Tensor) else value

    def clipped(self, gradient: Tensor, dtype: torch.dtype) -> Tensor:
        if self.clipping is None:
            return gradient.to(dtype)
        return torch.mul(gradient, self.clipping, out=torch.empty_like(gradient, dtype=dtype))

    def parts(self, parameter: Any, group: dict[str, Any], step: int) -> Iterator[tuple[Tensor, ...]]:
        """Yield parts of the weights, the gradient and the moments to change, all float32 on the device."""
        whole = parameter, parameter.grad, *(self.state[parameter][name] for name in self.moments(group))
        count = -(-parameter.numel() // AT_ONCE[parameter.device.type]) or 1
        for weights, gradient, *stored in zip(*(_cut(one, count) for one in whole), strict=True):
            moments = [one.to(weights.device).float() for one in stored]
            yield weights, self.clipped(gradient, torch.float32), *moments
            for place, moment, stride in zip(stored, moments, _STRIDES, strict=False):
                place.copy_(moment if place.dtype == torch.float32 else _rounded(moment, step * stride))


def _cut(tensor: Tensor, count: int) -> tuple[Tensor, ...]:
    rows = tensor if tensor.ndim else tensor[None]
    size = -(-len(rows) // count) or 1
    return torch.split(rows, size + -size % ALIGNMENT * (rows.ndim == 1))


def _rounded(values: Tensor, threshold: int) -> Tensor:
    """Round to bf16, away from 0 for a share of all thresholds that grows with the rest. Spoils `values`."""
    return values.view(torch.int32).add_(threshold % (1 << 16)).view(torch.bfloat16)[..., 1::2]


class AdamW(SmallStateOptimizer):
    """Torch's AdamW with a small state. Checkpoints go from either to the other, so it has the same name."""

    state_dtype = torch.bfloat16

    def __init__(self, groups: Iterable[dict[str, Any]]) -> None:
        super().__init__(groups, {})

    def moments(self, group: dict[str, Any]) -> tuple[str, ...]:
        return "exp_avg", "exp_avg_sq"

    def _place(self, parameters: set[Tensor], *, in_ram: bool) -> None:
        super()._place(parameters, in_ram=in_ram)
        for state in self.state.values():
            state.setdefault("step", torch.zeros((), device="cpu"))

    @torch.no_grad()
    def step(self) -> None:  # type: ignore[override]  # the trainer passes no closure
        self.allocate()
        for group in self.param_groups:
            settings = {name: group[name] for name in ("lr", "weight_decay", "eps", "maximize", "amsgrad")}
            settings |= dict(zip(("beta1", "beta2"), group["betas"], strict=True))
            for one in group["params"]:
                state = self.state[one]
                taken, state["step"] = int(state["step"]), state["step"] + 1
                for weights, gradient, mean, square in self.parts(one, group, taken):
                    count = weights.new_full((), taken)
                    adamw([weights], [gradient], [mean], [square], [], [count], fused=True, **settings)
