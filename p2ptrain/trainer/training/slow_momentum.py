"""The outer momentum that Muon gets with a gain."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager

import torch
from torch import Tensor

from p2ptrain.coordination import averaging_rule as rule

JUMP = 3.0
"""A move between steps that multiplies the velocity by more than this is a jump to other weights (guess)."""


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
        horizon = max(rule.SLOW_STEPS, rule.SLOW_EXCHANGES * apart)
        mean.lerp_(weights, 1 / horizon)
        weights.lerp_(mean, (gain**-rule.SLOW_POWER - 1) / (horizon - 1))
        distance.copy_(torch.dist(weights, mean))

    def state(self, *, copies: bool = True) -> dict[str, Tensor]:
        return {name: tensor.clone() if copies else tensor for name, tensor in self._state.items()}

    def restore(self, tensors: Mapping[str, Tensor]) -> None:
        """Load what `state` returned, ignoring other keys."""
        device = self._weights.device
        names = [name for name in tensors if name.startswith("slow/")]
        self._state = {name: tensors[name].to(device, copy=True) for name in names}
