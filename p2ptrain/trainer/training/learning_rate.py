"""How large a step is: the share of the learning rate that a step takes, and how long a gradient may be.

Steps for a net that is averaged with others: how an optimiser uses a gain, and how noisy gradients are.

The gain says how many members' batches stand behind a step (`strategy/pacing.py` decides it). Multiplying the
learning rate by it would blow a member up between two exchanges. So part of it lengthens the momentum: that
is as fast in the long run, and leaves time for the others' noise to cancel this member's.
"""

from math import cos, isfinite, pi
from typing import Any

import torch
from torch import Tensor, optim

from p2ptrain.trainer.recipe import Recipe
from p2ptrain.trainer.training import optimizer as optimizers
from p2ptrain.trainer.training.optimizer import Muon

MOMENTUM_POWER = 0.6
"""Momentum remembers gain ** this times as many steps; in SGD the learning rate takes the rest (measured)."""

RATE_POWER = 0.5
"""Other optimisers multiply their learning rate by gain ** this (Malladi 2022, arXiv 2205.10287)."""

MUON_POWERS = (0.15, 0.85)
"""The same for the two parts of `muon`, AdamW and Muon: a mean of orthogonal updates is short (measured)."""

TUNING_GAIN_MAX = 4.0
"""Adapters take the whole gain into their learning rate, up to this. Each member's Adam divides by its own
noise, so the mean of n members at n times the rate drifts and jitters as n steps of one do."""

LEAD_MAX = 4.0
"""Long momentum oscillates. Counting the newest gradient up to so many times more damps it, as in
quasi-hyperbolic momentum (Ma 2019, arXiv 1810.06801; the number is measured)."""

SAMPLE = 1 << 13
"""Noise is measured on about so many numbers of the gradient, whatever the size of the net."""


def take_step(optimizer: optim.Optimizer, rates: list[float | None], rate: float, gain: float) -> None:
    """Take a step as `optimizer.take_step` does, for `gain` times the batch."""
    groups, longer = optimizer.param_groups, gain**MOMENTUM_POWER
    is_heavy_ball = type(optimizer) is optim.SGD and all(group["momentum"] for group in groups)
    if gain == 1 or not (is_heavy_ball or type(optimizer) is Muon):
        return optimizers.take_step(optimizer, rates, rate * gain**RATE_POWER)
    lead, before = min(gain - 1, LEAD_MAX), [dict(group) for group in groups]
    for group, base in zip(groups, rates, strict=True):
        power = 1 - MOMENTUM_POWER if is_heavy_ball else MUON_POWERS[group["orthogonal"]]
        group.update(lr=(base or 0.0) * rate * gain**power, momentum=1 - (1 - group["momentum"]) / longer)
        if not is_heavy_ball:
            group["lead"] *= 1 + lead
    optimizer.step()
    for group, settings in zip(groups, before, strict=True):
        for parameter in group["params"] if is_heavy_ball else ():
            parameter.detach().sub_(parameter.grad, alpha=lead * group["lr"])
        group.update(settings)


class Signal:
    """Measures the share of a gradient's squared length that is not noise.

    Two batches in a row share the true gradient and nothing else, so their correlation is that share. It
    costs no extra pass (the differenced estimator of Pollux, Qiao 2021, arXiv 2008.12260).
    """

    def __init__(self) -> None:
        self._last: Tensor | None = None
        self._sums: Tensor | None = None

    def see(self, gradient: Tensor) -> None:
        """Take a step's gradient, shape (numbers,); nothing waits for the device."""
        sample = gradient[:: len(gradient) // SAMPLE | 1].clone()  # an odd stride crosses a matrix's columns
        if self._last is not None and self._last.shape == sample.shape:
            products = torch.stack([sample @ self._last, sample @ sample])
            self._sums = products if self._sums is None else self._sums + products
        self._last = sample

    def take(self) -> float | None:
        """Return the correlation since the last call, from -1 to 1; None if nothing usable was seen."""
        sums, self._sums = self._sums, None
        shared, whole = (0.0, 0.0) if sums is None else sums.tolist()
        return max(-1.0, min(1.0, shared / whole)) if whole > 0 and isfinite(shared + whole) else None


class LoopGain:
    """Lengthens the steps of the optimiser of somebody's own loop, by hooks; its schedule sees nothing of it.

    gain: see `Train`. signal: measured while there is a gain.
    """

    def __init__(self, optimizer: optim.Optimizer | None) -> None:
        self.gain: float | None = None
        self.signal = Signal()
        self._rates: list[tuple[dict[str, Any], Any]] = []
        self._hooks = []
        if isinstance(optimizer, optim.Optimizer) and hasattr(optimizer, "_optimizer_step_pre_hooks"):
            self._hooks.append(optimizer.register_step_pre_hook(self._before))
            self._hooks.append(optimizer.register_step_post_hook(self._after))

    def remove(self) -> None:
        """Leave the optimiser as it was."""
        self._restore()
        for hook in self._hooks:
            hook.remove()

    def _before(self, optimizer: optim.Optimizer, *_: object) -> None:
        self._restore()  # the last step may have raised
        self._rates = [(group, group["lr"]) for group in optimizer.param_groups if group.get("lr")]
        for group, rate in self._rates:
            group["lr"] = rate * min(self.gain or 1.0, TUNING_GAIN_MAX)

    def _after(self, optimizer: optim.Optimizer, *_: object) -> None:
        self._restore()
        if self.gain is not None:
            found = (one.grad for group in optimizer.param_groups for one in group["params"])
            if gradients := [one.flatten() for one in found if one is not None and not one.is_sparse]:
                self.signal.see(torch.cat(gradients))

    def _restore(self) -> None:
        while self._rates:
            group, rate = self._rates.pop()
            group["lr"] = rate


STAGES = (0.5, 0.75)
"""Where the schedule `step` lowers the rate (He 2016, ResNets on CIFAR-10)."""

EPSILON = 1e-6
"""Keeps a gradient of zeros from being divided by zero; as in torch."""


def share(recipe: Recipe, step: int, steps: int) -> float:
    """Return which share of the learning rate a step takes, from 0 to 1.

    Args:
        recipe: its `schedule` leads from 1 to `lr_final`, and `warmup` multiplies that.
        step: steps before this one.
        steps: how many are planned; 0: no end is known, so the rate does not fall.
    """
    return _warmed(step, recipe.warmup) * _left(recipe, min(1.0, step / steps) if steps else 0.0)


def _warmed(step: int, warmup: int) -> float:
    return min(1.0, (step + 1) / warmup) if warmup else 1.0


def _left(recipe: Recipe, progress: float) -> float:
    """Return what the schedule leaves at a point of the way, from 0 to 1."""
    final = recipe.lr_final
    match recipe.schedule:
        case "linear":
            return 1.0 - (1.0 - final) * progress
        case "cosine":
            return final + (1.0 - final) * (1.0 + cos(pi * progress)) / 2
        case "step":
            passed = sum(progress >= stage for stage in STAGES)
            return float(final ** (passed / len(STAGES)))
        case _:
            return 1.0


def clip(gradient: Tensor, longest: float) -> None:
    """Shorten a gradient in place to this Euclidean length; nothing waits for the device.

    Source: Pascanu 2013, as `torch.nn.utils.clip_grad_norm_` does it.
    """
    length = torch.linalg.vector_norm(gradient)
    gradient.mul_((longest / (length + EPSILON)).clamp(max=1.0))
