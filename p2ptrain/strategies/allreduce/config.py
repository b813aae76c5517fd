"""Settings of `allreduce`."""

from typing import Annotated, Literal

from msgspec import Meta, Struct

from p2ptrain.strategies.allreduce.messages import RING_MAX
from p2ptrain.strategy.finalisation import NonNegative, Positive, PositiveInt, PositiveShare

USUAL_STEPS = 16


class Config(Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """Settings shared by the whole swarm. Defaults are guesses unless noted.

    round_steps: optimiser steps between two means; 1 for synchronous training; 0 lets the coordinator
        choose from the cost of a ring.
    ring_max: larger swarms form several rings, reshuffled each round. A ring takes 2 (n - 1) latencies,
        and one failing member delays all of it.
    quorum: the share of expected members that is enough once the deadline has passed.
    wait_s: the deadline until round times have been measured.
    patience_s: a coordinator that is silent for this long is replaced.
    ask_again_s: an unanswered request is repeated after this time.
    silence_s: the timeout for a silent ring member; shorter if earlier rings were fast.
    examples: validation examples for evaluating a mean.
    worse: the share by which a mean may be worse than the local weights or the best mean so far. On
        one-sided data the local weights always look better.
    scale_lr: take longer steps as more members join; false leaves the task's optimiser unchanged.
    outer, momentum: `average` continues from the mean; `momentum` and `nesterov` overshoot it by this share.
    report_s, settle_s, tolerance: as in `gossip` and `restart`.
    """

    round_steps: Annotated[int, Meta(ge=0)] = 0
    ring_max: Annotated[int, Meta(ge=2, le=RING_MAX)] = 16
    quorum: PositiveShare = 0.5
    wait_s: Positive = 10.0
    patience_s: Positive = 5.0
    ask_again_s: Positive = 1.0
    silence_s: Positive = 10.0
    examples: PositiveInt = 128
    worse: NonNegative = 0.1
    report_s: Positive = 2.0
    settle_s: NonNegative = 20.0
    tolerance: NonNegative = 0.10
    scale_lr: bool = True
    outer: Literal["average", "momentum", "nesterov"] = "average"
    momentum: Annotated[float, Meta(ge=0.0, lt=1.0)] = 0.3
