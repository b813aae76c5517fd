"""The settings of `diloco`, and the outer step that follows from them."""

from typing import Annotated

from msgspec import Meta, Struct

from p2ptrain.coordination.setting_types import PositiveInt
from p2ptrain.strategies.diloco.history.server import Server

RATE_GAIN = 0.55
MOMENTUM_MAX = 0.75
MOMENTUM_SLOPE = 1.1
HORIZONS = 10
"""These four were measured on the scale model. See `Config.outer`."""


def momentum_for(factor: float) -> float:
    """Return the momentum with which the default outer step multiplies a steady update by this factor."""
    return max(0.0, (factor - 1) / (factor + RATE_GAIN))


class Config(Struct, frozen=True, forbid_unknown_fields=True):
    """Settings of `diloco`.

    fragments: the parts of the model that travel in turn. With more, a crash loses less, but the uplink is
        idle more often.
    interval: the fewest steps before a fragment travels again. A slow uplink or a budget makes it longer.
    outer_rate, outer_momentum: by default they follow from the members and the interval.
    scale_lr: whether more members get a higher learning rate.
    scale_batch: whether a member's batch follows its speed, and halves in a large group.
    momentum_max: limits the default momentum. A swarm gets it if its learning rate is unusually high.
    """

    fragments: Annotated[int, Meta(ge=1, le=64)] = 32
    interval: PositiveInt = 16
    outer_rate: Annotated[float, Meta(gt=0, le=2)] | None = None
    outer_momentum: Annotated[float, Meta(ge=0, le=0.99)] | None = None
    scale_lr: bool = True
    scale_batch: bool = True
    momentum_max: Annotated[float, Meta(ge=0, le=1)] = 1.0

    def server(self) -> Server:
        """Return what a node without a trainer runs in place of the strategy."""
        return Server(self)

    def outer(self, members: int, interval: float, steps: float) -> tuple[float, float]:
        """Return the outer rate and momentum. A mean of more members has less noise and bears a longer step.

        But momentum remembers `interval / (1 - momentum)` steps, and a run must be many times that.
        """
        if members == 1:
            return 1.0, 0.0
        momentum = self.outer_momentum
        if momentum is None:
            by_noise = MOMENTUM_MAX - MOMENTUM_SLOPE / members
            by_length = 1 - HORIZONS * interval / steps
            momentum = max(0.0, min(by_noise, by_length, self.momentum_max))
        return self.outer_rate or 1 + RATE_GAIN * momentum, momentum
