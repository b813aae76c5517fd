"""Decides the step size: learning rate schedules, gradient clipping and scaling for the swarm's size.

The gain is the number of members' batches behind a step (`strategy/pacing.py` decides it). Multiplying the
learning rate by it would make a member diverge between exchanges. So part of it goes into more momentum,
which is as fast in the long run and gives the members' noise time to cancel.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from math import cos, isfinite, pi, sqrt
from typing import Any

import torch
from torch import Tensor, optim

from p2ptrain.trainer.recipe import Recipe
from p2ptrain.trainer.training import optimizer as optimizers
from p2ptrain.trainer.training.optimizer import Muon

MOMENTUM_POWER = 0.5
"""Momentum multiplies the step by gain ** this. In SGD, the rest goes into the learning rate (measured)."""

RATE_POWER = 0.5
"""Other optimisers multiply their learning rate by gain ** this (Malladi 2022, arXiv 2205.10287)."""

MUON_POWER, SLOW_POWER = 0.65, 0.65
"""The same for the rate of Muon's matrices, and for its slow momentum. They sum to more than 1 because a mean
of orthogonal updates is short (measured)."""

HORIZON_POWER = 1 / 3
"""Muon's momentum gets shorter by gain ** this, or its lag would add to the slow momentum's (measured)."""

TUNING_GAIN_MAX = 4.0
"""For adapters the whole gain, up to this, goes into the learning rate. Each member's Adam divides by its own
noise, so the mean of n members at n times the rate has the drift and noise of n single steps."""

LEAD_MAX = 4.0
"""Long momentum oscillates. Extra weight on the newest gradient, up to this, damps it, as in quasi-hyperbolic
momentum (Ma 2019, arXiv 1810.06801; the value is measured)."""

FINAL_MAX = 0.5
"""Members do not raise the last learning rate above this share of the first."""

SLOW_STEPS, SLOW_EXCHANGES = 15, 2
"""Slow momentum averages over this many steps or exchanges, whichever is longer (measured)."""

JUMP = 3.0
"""A move between steps that multiplies the velocity by more than this is a jump to other weights (guess)."""

SAMPLE = 1 << 13
"""Roughly how many gradient values are sampled to estimate noise, whatever the model's size."""

STAGES = (0.5, 0.75)
"""Where the schedule `step` lowers the rate (He 2016, ResNets on CIFAR-10)."""

EPSILON = 1e-6
"""Avoids division by zero when clipping, as in torch."""


def take_step(optimizer: optim.Optimizer, rates: list[float | None], rate: float, gain: float) -> None:
    """Take a step as `optimizer.take_step` does, for `gain` times the batch."""
    groups = optimizer.param_groups
    is_heavy_ball = type(optimizer) is optim.SGD and all(group["momentum"] for group in groups)
    if gain == 1 or not (is_heavy_ball or type(optimizer) is Muon):
        return optimizers.take_step(optimizer, rates, rate * gain**RATE_POWER)
    lead, before = min(gain - 1, LEAD_MAX), [dict(group) for group in groups]
    for group, base in zip(groups, rates, strict=True):
        if is_heavy_ball:
            power, group["momentum"] = 1 - MOMENTUM_POWER, 1 - (1 - group["momentum"]) / gain**MOMENTUM_POWER
        else:
            power, group["lead"] = MUON_POWER * group["orthogonal"], lead
            group["momentum"] = 1 - (1 - group["momentum"]) * gain**HORIZON_POWER
        group["lr"] = (base or 0.0) * rate * gain**power
    optimizer.step()
    for group, settings in zip(groups, before, strict=True):
        for parameter in group["params"] if is_heavy_ball else ():
            parameter.detach().sub_(parameter.grad, alpha=lead * group["lr"])
        group.update(settings)


def take_inner_step(optimizer: optim.Optimizer, rates: list[float | None], rate: float) -> None:
    """Take a step under `diloco`. Muon is always quick, so it soon undoes what an outer step has overshot."""
    if type(optimizer) is Muon:
        optimizer.is_quick = True
    optimizers.take_step(optimizer, rates, rate)


class SlowMomentum:
    """Continues the recent motion of the weights, as in SlowMo (Wang 2019, arXiv 1910.00643), at every step.

    Muon's steps have a fixed length, so longer momentum inside it gains no speed. This velocity is the
    distance from a moving average of the weights. It includes the exchanges with peers, so it has little of
    this member's own noise and needs no messages.
    """

    def __init__(self, weights: Tensor) -> None:
        self._weights = weights
        self._state: dict[str, Tensor] = {}

    @contextmanager
    def added(self, gain: float, apart: int) -> Iterator[None]:
        """Extend the optimiser step that is taken inside. See `Train` for the arguments."""
        weights = self._weights
        if gain == 1:
            self._state = {}
            yield
            return
        if not self._state:
            self._state = {"slow/mean": weights.clone(), "slow/distance": weights.new_zeros(())}
        mean, distance = self._state["slow/mean"], self._state["slow/distance"]
        torch.where(torch.dist(weights, mean) <= JUMP * distance, mean, weights, out=mean)
        yield
        horizon = max(SLOW_STEPS, SLOW_EXCHANGES * apart)
        mean.lerp_(weights, 1 / horizon)
        weights.lerp_(mean, (gain**-SLOW_POWER - 1) / (horizon - 1))
        distance.copy_(torch.dist(weights, mean))

    def state(self, *, copies: bool = True) -> dict[str, Tensor]:
        return {name: tensor.clone() if copies else tensor for name, tensor in self._state.items()}

    def restore(self, tensors: Mapping[str, Tensor]) -> None:
        """Load what `state` returned, ignoring other keys."""
        device = self._weights.device
        names = [name for name in tensors if name.startswith("slow/")]
        self._state = {name: tensors[name].to(device, copy=True) for name in names}


class GradientSignal:
    """Estimates the share of a gradient's squared norm that is not noise.

    Consecutive batches share only the true gradient, so their correlation is that share. It needs no extra
    pass (the differenced estimator of Pollux, Qiao 2021, arXiv 2008.12260).
    """

    def __init__(self) -> None:
        self._last: Tensor | None = None
        self._sums: Tensor | None = None

    def see(self, gradient: Tensor) -> None:
        """Record a step's flat gradient without synchronising with the device."""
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
    """Scales a custom loop's learning rate through optimiser hooks, invisibly to its scheduler.

    gain: see `Train`. power: of it, which multiplies the rate. signal: measured while a gain is set.
    """

    def __init__(self, optimizer: optim.Optimizer | None) -> None:
        self.gain: float | None = None
        self.power = 1.0
        self.signal = GradientSignal()
        self._rates: list[tuple[dict[str, Any], Any]] = []
        self._hooks = []
        if isinstance(optimizer, optim.Optimizer) and hasattr(optimizer, "_optimizer_step_pre_hooks"):
            self._hooks.append(optimizer.register_step_pre_hook(self._before))
            self._hooks.append(optimizer.register_step_post_hook(self._after))

    def remove(self) -> None:
        """Restore the learning rates and remove the hooks."""
        self._restore()
        for hook in self._hooks:
            hook.remove()

    def _before(self, optimizer: optim.Optimizer, *_: object) -> None:
        self._restore()  # the last step may have raised
        if self.gain in (None, 1.0):
            return
        self._rates = [(group, group["lr"]) for group in optimizer.param_groups if group.get("lr")]
        for group, rate in self._rates:
            group["lr"] = rate * min((self.gain or 1.0) ** self.power, TUNING_GAIN_MAX)

    def _after(self, optimizer: optim.Optimizer, *_: object) -> None:
        self._restore()
        if self.gain is not None:
            found = (one.grad for group in optimizer.param_groups for one in group["params"])
            if gradients := [one.flatten() for one in found if one is not None and not one.is_sparse]:
                stride = sum(map(len, gradients)) // SAMPLE | 1
                self.signal.see(
                    torch.cat([one[::stride].to(gradients[0].device) for one in gradients]).float()
                )

    def _restore(self) -> None:
        while self._rates:
            group, rate = self._rates.pop()
            group["lr"] = rate


def schedule_factor(recipe: Recipe, step: int, steps: int, ahead: int = 0, members: int = 0) -> float:
    """Return the learning rate factor, from 0 to 1, after `step` of `steps` steps.

    The schedule decays from 1 to `lr_final` and is multiplied by the warm-up. If `steps` is 0, it does not
    decay. `ahead` advances the decay but not the warm-up, which a new optimiser still needs.

    The decay is there to remove noise. So does the mean of n `members`, whose last rate is √n times higher.
    """
    final = max(recipe.lr_final, min(recipe.lr_final * sqrt(members), FINAL_MAX))
    progress = min(1.0, (step + ahead) / steps) if steps else 0.0
    return _warmup_factor(step, recipe.warmup) * _decay_factor(recipe.schedule, final, progress)


def _warmup_factor(step: int, warmup: int) -> float:
    return min(1.0, (step + 1) / warmup) if warmup else 1.0


def _decay_factor(schedule: str, final: float, progress: float) -> float:
    """Return the schedule's factor at `progress`, which runs from 0 to 1."""
    match schedule:
        case "linear":
            return 1.0 - (1.0 - final) * progress
        case "cosine":
            return final + (1.0 - final) * (1.0 + cos(pi * progress)) / 2
        case "step":
            passed = sum(progress >= stage for stage in STAGES)
            return float(final ** (passed / len(STAGES)))
        case _:
            return 1.0


def clip(gradient: Tensor, max_norm: float) -> None:
    """Clip a gradient's L2 norm in place, like `clip_grad_norm_` (Pascanu 2013), without synchronising."""
    length = torch.linalg.vector_norm(gradient)
    gradient.mul_((max_norm / (length + EPSILON)).clamp(max=1.0))
