"""The learning rule of `diloco` without a network, with the variants that have been tried."""

from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from benchmarks.prototype import model
from p2ptrain.strategies.diloco import Config
from p2ptrain.trainer.diloco.rule import BLOCK, LARGE

FRAGMENTS = 8
TEST_EXAMPLES = 2048
WARM_UP = 40


@dataclass(frozen=True)
class Settings:
    """steps, batch: of each member.

    growth: cycles come at equal distances of progress ** (1 / growth), so above 1 the early ones are shorter.
    rates: the schedule, as `progress:factor` for each corner. By default it is the product's linear one.
    averaged: the result is the mean of the weights over this last share of the run.
    outer_rate, momentum: by default the product's.
    """

    members: int = 8
    steps: int = 750
    batch: int = 4
    cycles: int = 31
    lr: float = 0.008
    growth: float = 1.0
    rates: str = ""
    averaged: float = 0.0
    outer_rate: float | None = None
    momentum: float | None = None
    seed: int = 1


def in_two_bits(blocks: Tensor) -> Tensor:
    sizes = blocks.abs()
    is_large = sizes * (sizes**2).sum(-1, keepdim=True) > LARGE * (sizes**3).sum(-1, keepdim=True)
    rounded = torch.zeros_like(blocks)
    for kind in (is_large, ~is_large):
        rounded += kind * (sizes * kind).sum(-1, keepdim=True) / kind.sum(-1, keepdim=True).clamp(min=1)
    return rounded.copysign(blocks)


class Rounds:
    """Each round's mean is applied when the next round begins."""

    def __init__(self, weights: Tensor, settings: Settings) -> None:
        rule = Config(outer_rate=settings.outer_rate, outer_momentum=settings.momentum)
        self._rate, self._momentum = rule.outer(settings.members, 1, settings.cycles)
        self._local = weights.view(len(weights), -1, FRAGMENTS, BLOCK).unbind(2)
        self._shared = [one[0].clone() for one in self._local]
        self._velocity = [torch.zeros_like(one) for one in self._shared]
        self._updates = torch.zeros_like(self._local[0])
        self.count = 0

    def advance(self) -> None:
        closed = self.count % FRAGMENTS
        mean = in_two_bits(self._updates.mean(0))
        self._velocity[closed] = self._momentum * (self._velocity[closed] + mean)
        step = self._rate * (mean + self._velocity[closed])
        self._shared[closed] += step
        self._local[closed].add_(step - self._updates)

        self.count += 1
        opened = self.count % FRAGMENTS
        self._updates = in_two_bits(self._local[opened] - self._shared[opened])


def rate_at(settings: Settings, step: int) -> float:
    rates = settings.rates or f"0:1,1:{min(0.5, 0.1 * settings.members**0.5)}"
    corners = np.array([corner.split(":") for corner in rates.split(",")], float)
    return settings.lr * min(1, step / WARM_UP) * float(np.interp(step / settings.steps, *corners.T))


quick_loss = torch.compile(model.summed_loss, dynamic=False)
quick_step = torch.compile(model.take_step, dynamic=False)


def trained_loss(examples: Tensor, settings: Settings) -> float:
    """Train, and return the test loss of the members' mean."""
    torch.manual_seed(settings.seed)
    weights = 0.02 * torch.randn(sum(model.ROWS), model.WIDTH).repeat(settings.members, 1, 1)
    mean = torch.zeros_like(weights)
    square = torch.zeros_like(weights[:, : model.VOCABULARY])
    order = TEST_EXAMPLES + torch.randperm(len(examples) - TEST_EXAMPLES)
    batches = np.resize(order.numpy(), (settings.steps, settings.members, settings.batch))
    rounds = Rounds(weights, settings)
    results = []
    for step, chosen in enumerate(batches, 1):
        leaf = weights.detach().requires_grad_()
        (gradient,) = torch.autograd.grad(quick_loss(leaf, examples[torch.from_numpy(chosen)]), leaf)
        quick_step(weights, gradient, mean, square, torch.tensor(rate_at(settings, step)))
        progress = step / settings.steps
        due = int(FRAGMENTS * settings.cycles * progress ** (1 / settings.growth))
        while settings.members > 1 and rounds.count < due:
            rounds.advance()
        if progress >= 1 - settings.averaged:
            results.append(weights.mean(0, keepdim=True))
    result = torch.stack(results).mean(0)
    return float(
        np.mean([model.summed_loss(result, one[None]) for one in examples[:TEST_EXAMPLES].split(64)])
    )
