"""Decides the step size: learning rate schedules, and scaling for the swarm's size.

The gain is the number of members' batches behind a step (`coordination/averaging_rule.py`). Multiplying
the learning rate by it would make a member diverge between exchanges. So part of it goes into more momentum,
which is as fast in the long run and gives the members' noise time to cancel.
"""

from collections.abc import Callable
from math import cos, pi, sqrt
from typing import Any

import torch
from torch import optim

from p2ptrain.coordination import averaging_rule as rule
from p2ptrain.trainer.recipe import Recipe
from p2ptrain.trainer.training import optimizer as optimizers
from p2ptrain.trainer.training.gradients import SAMPLE, GradientSignal
from p2ptrain.trainer.training.muon import Muon

FINAL_MAX = 0.5
"""Members do not raise the last learning rate above this share of the first."""

GROUP_POWER = 0.25
GROUP_FACTOR_MAX = 2.0
GROUP_WARM_UP = 100
GROUP_WARM_UP_SHARE = 0.1
"""See `group_factor`. They were tuned for twelve members of the scale model."""

STAGES = (0.5, 0.75)
"""Where the schedule `step` lowers the rate (He 2016, ResNets on CIFAR-10)."""

_PROPORTIONAL_EPSILON, _PROPORTIONAL_RATE = 0.05, 10.0
"""Adam at its default rate then treats small gradients as SGD with momentum does at 0.02 (measured)."""


def take_step(
    optimizer: optim.Optimizer, rates: list[float | None], rate: float, gain: float, *, is_late: bool = False
) -> None:
    """Take a step as `optimizer.take_step` does, for `gain` times the batch. See `Train`."""
    groups = optimizer.param_groups
    is_heavy_ball = type(optimizer) is optim.SGD and all(group["momentum"] for group in groups)
    if gain == 1 or not (is_heavy_ball or type(optimizer) is Muon):
        return optimizers.take_step(optimizer, rates, rate * gain**rule.RATE_POWER)
    lead, before = min(gain - 1, rule.LEAD_MAX), [dict(group) for group in groups]
    for group, base in zip(groups, rates, strict=True):
        if is_heavy_ball:
            power, group["momentum"] = (
                1 - rule.MOMENTUM_POWER,
                1 - (1 - group["momentum"]) / gain**rule.MOMENTUM_POWER,
            )
        else:
            power, group["lead"] = rule.MUON_POWER * (group["orthogonal"] and not is_late), lead
            group["momentum"] = 1 - (1 - group["momentum"]) * gain**rule.HORIZON_POWER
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


class LoopGain:
    """Scales a custom loop's learning rate through optimiser hooks, invisibly to its scheduler.

    gain: see `Train`. power: of it, which multiplies the rate. signal: measured while a gain is set.
    `first` is called before each step, while the rates are the script's.
    """

    def __init__(self, optimizer: optim.Optimizer | None, first: Callable[[], None] = lambda: None) -> None:
        self._first = first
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
        self._first()
        if self.gain in (None, 1.0):
            return
        self._rates = [(group, group["lr"]) for group in optimizer.param_groups if group.get("lr")]
        for group, rate in self._rates:
            group["lr"] = rate * min((self.gain or 1.0) ** self.power, rule.TUNING_GAIN_MAX)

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


def group_factor(step: int, steps: int, ahead: int, members: int) -> float:
    """Return what multiplies one computer's schedule from edition 3 on. See `schedule_factor`.

    The mean of several members has less noise, so it bears a higher learning rate all along, which still
    decays to the end. That needs a longer warm-up: so many steps, or in a short run that share of it.
    """
    if members < 2:
        return 1.0
    progress = (step + ahead) / steps if steps else 0.0
    warmed = min(1.0, max((step + 1) / GROUP_WARM_UP, progress / GROUP_WARM_UP_SHARE))
    return warmed * min(float(members**GROUP_POWER), GROUP_FACTOR_MAX)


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


def take_proportional_step(
    optimizer: optim.Adam, rates: list[float | None], rate: float, gain: float
) -> None:
    """Take a step that follows the gradient's size.

    For that, epsilon is above the usual gradient of a table's network.

    Adam's steps are as long for a member that has nothing left to learn as for one whose rows are all wrong.
    Their mean is then a vote, which a minority's classes lose.
    """
    usual = [group["eps"] for group in optimizer.param_groups]
    for group in optimizer.param_groups:
        group["eps"] = _PROPORTIONAL_EPSILON
    try:
        take_step(optimizer, rates, rate * _PROPORTIONAL_RATE, gain)
    finally:
        for group, epsilon in zip(optimizer.param_groups, usual, strict=True):
            group["eps"] = epsilon
