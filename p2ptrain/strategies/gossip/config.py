"""Settings of `gossip`."""

import math
from typing import Annotated

from msgspec import Meta, Struct

from p2ptrain.coordination.averaging_rule import USUAL_STEPS
from p2ptrain.coordination.contract import Context
from p2ptrain.coordination.robust_mixing import OWN_DATA_WORSE_MAX
from p2ptrain.coordination.setting_types import PositiveInt

COMPARED_MIN = 8
"""Fewer examples give no useful standard error."""

SCRIPTS_UNLIKE = 0.1
"""The default of `unlike` for attached loops, whose scripts count on ending with one model."""

MOMENTUM_MAX = 0.9
"""Pairwise averaging diverges from this momentum up (measured)."""


class Config(Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """Settings shared by the whole swarm. Defaults were measured on small models unless noted.

    exchange_steps: optimiser steps per round; 0 chooses from the cost of an exchange and the user's budget.
        With a non-default `exchanges`, `fragments` or outer step, 0 means 50.
        A fixed interval ignores the budget, and does not discount stale weights.
    exchanges: consecutive exchanges per round; use log2 of the number of peers for skewed data.
    report_s: the time between evaluations of the local loss, at least 200 times their duration (guess).
    ask_again_s: an unanswered request is repeated after this time (guess).
    timeout_s: a silent partner times out after this, or after 4 typical exchanges if that is longer (guess).
    settle_s: a finished peer waits this long for the others, or a quarter of its running time (guess).
    fragments: each exchange moves one of this many parts of the weights; the final exchanges move all.
    outer, b, g: outer momentum, weight of the local delta, and pull towards the partner (NoLoCo,
        2506.10911). The default is plain averaging; for skewed data try 0.3 to 0.5, 0.7 and 0.7. The momentum
        resets when the trainer restarts.
    scale_lr: take longer steps as more members join; false leaves the task's optimiser unchanged.
    unlike: if members bring their own data, setting this has each judge mixtures by its own loss, as
        `--objective own` does. 0 refuses those that raise it. Any other value lets them raise it by 5 % and
        a further this * (loss + 1). With that objective, attached loops default to 0.1.
    race: begin with a short race between learning rates, from a hundredth to fifty times the task's.
    """

    exchange_steps: Annotated[int, Meta(ge=0)] = 0
    exchanges: PositiveInt = 1
    report_s: Annotated[float, Meta(gt=0)] = 2.0
    ask_again_s: Annotated[float, Meta(gt=0)] = 1.0
    timeout_s: Annotated[float, Meta(gt=0)] = 5.0
    settle_s: Annotated[float, Meta(ge=0)] = 20.0
    fragments: Annotated[int, Meta(ge=1, le=1000)] = 1
    outer: Annotated[float, Meta(ge=0)] = 0.0
    b: Annotated[float, Meta(ge=0, le=2)] = 1.0
    g: Annotated[float, Meta(gt=0, le=2)] = 1.0
    scale_lr: bool = True
    unlike: Annotated[float, Meta(ge=0)] = 0.0
    race: bool = False

    @property
    def round_steps(self) -> int:
        """Steps per round when they are not chosen by measurement."""
        return self.exchange_steps or USUAL_STEPS

    @property
    def is_paced(self) -> bool:
        """Whether each exchange schedules the next. Otherwise they follow the step count."""
        return not (self.exchange_steps or self.in_lockstep)

    @property
    def in_lockstep(self) -> list[str]:
        """The settings in use for which all members must count the same turns."""
        names, usual = ("outer", "b", "g", "exchanges", "fragments"), Config()
        return [name for name in names if getattr(self, name) != getattr(usual, name)]

    def examples(self, ctx: Context) -> int:
        """Return the number of validation examples for evaluating a mixture."""
        return min(max(16, 4 * ctx.pacing.stats.batch), 128)

    def quick_examples(self, ctx: Context) -> int:
        """Return that number for a partner with a good record. Serious harm shows on a quarter of a batch."""
        few = (ctx.pacing.stats.batch // 4 or 1) if ctx.manifest.has_comparable_losses else 128
        return min(few, self.examples(ctx))

    def compared_examples(self, ctx: Context) -> int:
        """Return those of a first comparison. A full one costs nearly 3 steps in every `TEXT_APART`."""
        if not ctx.manifest.traits.pretrains:
            return self.examples(ctx)
        return max(COMPARED_MIN, self.examples(ctx) // 4)

    def leeway(self, ctx: Context) -> tuple[float, float]:
        """Return the arguments `unlike` and `most` of `Averaging.accepts`."""
        if not ctx.manifest.has_own_data:
            return 0.0, math.inf
        if ctx.manifest.is_attached and "unlike" not in ctx.manifest.strategy_config:
            return SCRIPTS_UNLIKE, math.inf
        return self.unlike, math.inf if self.unlike else OWN_DATA_WORSE_MAX

    def __post_init__(self) -> None:
        if self.outer >= MOMENTUM_MAX:
            raise ValueError(f"`outer` of {MOMENTUM_MAX} or more diverges in pairs; use 0.3 to 0.5")
