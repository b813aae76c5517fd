"""Settings of `federated`."""

from enum import StrEnum
from typing import Annotated, Literal

from msgspec import Meta, Struct

from p2ptrain.strategy.finalisation import NonNegative, Positive, PositiveInt, PositiveShare, Share
from p2ptrain.strategy.outer_step import Outer

USUAL_STEPS = 50


class Algorithm(StrEnum):
    FEDAVG = "fedavg"
    FEDPROX = "fedprox"
    SCAFFOLD = "scaffold"
    FEDBUFF = "fedbuff"


class Config(Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """Settings shared by the whole swarm. Defaults were measured on small models unless noted.

    mode: `horizontal`: peers hold different examples with the same features; `vertical`: peers hold different
        features of the same examples, and only `answers`, `round_steps`, `examples`, `ask_again_s` and
        `silence_s` apply; `transfer`: each peer has its own task and shares the body of the model.
    answers: which members have labels in `vertical`: `one` (the first; the others get gradients) or `all`.
    head: the number of final layers that never leave a peer in `transfer`.
    algorithm: `fedavg`; `fedprox` pulls clients towards the global weights; `scaffold` corrects client
        drift, for plain SGD on skewed data with absent peers; `fedbuff` is asynchronous: the global weights
        move after a few updates, and stale ones count less.
    rounds: stop after this many; 0 stops when all members have taken the swarm's steps.
    epochs: passes over a client's data per round; 0 uses `round_steps`.
    round_steps: a client's optimiser steps per round, regardless of its data size; 0 means 50, except that
        for plain `fedavg` without `rounds` the coordinator chooses from the cost of a round.
    participation: the share of members sampled for each round.
    quorum: the share of sampled members needed to close a round.
    outer: how the global weights move: `average`, `momentum`, `nesterov`, `adam` or `yogi`.
    outer_rate: the learning rate of that move; defaults to 1, or to 0.01 for `adam` and `yogi`.
    momentum: for `momentum` and `nesterov`.
    scale_lr: take longer steps as more members join; false leaves the task's optimiser unchanged.
        Applies only to plain `fedavg` without `rounds`.
    pull: the proximal coefficient of `fedprox`.
    buffer: updates per move in `fedbuff`; 0 means 30 % of the clients, and at least 2.
    examples: validation examples for comparing updates and global weights.
    report_s: as in `gossip`.
    ask_again_s: an unanswered request is repeated after this time (guess).
    silence_s: a coordinator that is silent for this long is replaced (guess).
    settle_s: a finished member waits this long for the others, or a quarter of the term so far (guess).
    """

    mode: Literal["horizontal", "vertical", "transfer"] = "horizontal"
    answers: Literal["one", "all"] = "one"
    head: Annotated[int, Meta(ge=1, le=1000)] = 1
    algorithm: Algorithm = Algorithm.FEDAVG
    rounds: Annotated[int, Meta(ge=0, le=1_000_000)] = 0
    epochs: Annotated[int, Meta(ge=0, le=1000)] = 0
    round_steps: Annotated[int, Meta(ge=0)] = 0
    participation: PositiveShare = 1.0
    quorum: PositiveShare = 0.7
    outer: Outer = Outer.AVERAGE
    outer_rate: Positive | None = None
    momentum: Annotated[float, Meta(ge=0.0, lt=1.0)] = 0.3
    pull: Share = 0.01
    buffer: Annotated[int, Meta(ge=0, le=1000)] = 0
    examples: PositiveInt = 128
    report_s: Positive = 2.0
    ask_again_s: Positive = 1.0
    silence_s: Positive = 15.0
    settle_s: NonNegative = 20.0
    scale_lr: bool = True

    @property
    def is_plain(self) -> bool:
        """Whether this is FedAvg with all members and no fixed rounds. Other variants follow their papers."""
        has_plan = self.rounds or self.epochs or self.participation < 1
        is_average = (
            self.algorithm is Algorithm.FEDAVG and self.outer is Outer.AVERAGE and not self.outer_rate
        )
        return is_average and self.mode == "horizontal" and not has_plan

    @property
    def is_buffered(self) -> bool:
        return self.algorithm is Algorithm.FEDBUFF

    @property
    def has_control(self) -> bool:
        """Whether clients use control variates."""
        return self.algorithm is Algorithm.SCAFFOLD

    @property
    def is_personal(self) -> bool:
        """Whether each peer's result is specific to its own data."""
        return self.mode == "transfer"
