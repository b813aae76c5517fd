"""What a swarm may decide on about its rings."""

from typing import Annotated, Literal

from msgspec import Meta, Struct

from p2ptrain.strategies.allreduce.messages import RING_MAX

USUAL_STEPS = 16

Steps = Annotated[int, Meta(ge=1)]
Positive = Annotated[float, Meta(gt=0.0)]


class Config(Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """Settings, equal for the swarm. Defaults are guesses unless said otherwise.

    round_steps: optimiser steps between two means; 1 for synchronous training; 0: the coordinator
        chooses, by what a ring costs.
    ring_max: more members form several rings, others each round: a ring takes 2 (n - 1) times the latency,
        and one member that fails costs all of it their time.
    quorum: when the usual time is over, this share of those that are waited for is enough.
    wait_s: the usual time, before any is known.
    patience_s: a coordinator that is silent for so long is replaced.
    ask_again_s: a question without answer is repeated after this: messages get lost.
    silence_s: a member of a ring that gives nothing for so long is given up; less when rings were fast.
    examples: held-out examples on which a mean is measured.
    worse: a mean may be worse by this share than the own weights, or than the best mean so far: on data of
        one kind the own weights are always better.
    scale_lr: members take longer steps, the more of them there are; false: the task's optimiser as it is.
    outer, momentum: `average` goes on from the mean; `momentum` and `nesterov` go beyond it by this share.
    report_s, settle_s, tolerance: as in `gossip` and `restart`.
    """

    round_steps: Annotated[int, Meta(ge=0)] = 0
    ring_max: Annotated[int, Meta(ge=2, le=RING_MAX)] = 16
    quorum: Annotated[float, Meta(gt=0.0, le=1.0)] = 0.5
    wait_s: Positive = 10.0
    patience_s: Positive = 5.0
    ask_again_s: Positive = 1.0
    silence_s: Positive = 10.0
    examples: Steps = 128
    worse: Annotated[float, Meta(ge=0.0)] = 0.1
    report_s: Positive = 2.0
    settle_s: Annotated[float, Meta(ge=0.0)] = 20.0
    tolerance: Annotated[float, Meta(ge=0.0)] = 0.10
    scale_lr: bool = True
    outer: Literal["average", "momentum", "nesterov"] = "average"
    momentum: Annotated[float, Meta(ge=0.0, lt=1.0)] = 0.3
