"""What a swarm may decide on about its rounds."""

from typing import Annotated, Literal

from msgspec import Meta, Struct

from p2ptrain.strategies.federated.messages import Algorithm
from p2ptrain.strategy.outer_step import Outer

Share = Annotated[float, Meta(gt=0.0, le=1.0)]
Positive = Annotated[float, Meta(gt=0.0)]


USUAL_STEPS = 50


class Config(Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """Settings, equal for the swarm. Defaults: measured on small nets, 2026-11, unless said otherwise.

    mode: `horizontal`: everyone has other examples, described alike; `vertical`: everyone knows other things
        of the same examples, and only `answers`, `round_steps`, `examples`, `ask_again_s` and `silence_s`
        count; `transfer`: everyone has a task of its own, and shares the body of the net.
    answers: who has them in `vertical`: `one`: the first member, and the others get gradients; `all`.
    head: so many of the last layers are not shared in `transfer`, and never leave a peer.
    algorithm: `fedavg`; `fedprox` pulls clients towards the global weights; `scaffold` corrects each
        client's way by that of all: for skewed parts some of which are away, with plain SGD; `fedbuff`
        waits for nobody: the global weights move when a few ways are in, and old ones count less.
    rounds: after so many it is over; 0: when everybody took the swarm's steps.
    epochs: a client goes so often through its part of the data in a round; 0: it takes `round_steps`.
    round_steps: optimiser steps of a client in a round, whatever the size of its part; 0: the
        coordinator chooses for plain `fedavg` without `rounds`, by what a round costs; else 50.
    participation: share of the members that is drawn for each round.
    quorum: share of those drawn without which no round closes.
    outer: `average`, `momentum`, `nesterov`, `adam` or `yogi`: how the global weights move.
    outer_rate: of that move; by default 1, or .01 for adam and yogi.
    momentum: of `momentum` and `nesterov`.
    scale_lr: members take longer steps, the more of them there are; false: the task's optimiser as it is.
        Only for plain `fedavg` without `rounds`.
    pull: of `fedprox`.
    buffer: ways in a move of `fedbuff`; 0: .3 of the clients, at least 2.
    examples: held-out examples on which ways and global weights are compared.
    report_s: as in `gossip`.
    ask_again_s: a word without answer is repeated after this: messages get lost (guess).
    silence_s: a coordinator that does not answer for so long is replaced (guess).
    settle_s: who is done waits so long for the others, or a quarter of the time that one coordinates (guess).
    """

    mode: Literal["horizontal", "vertical", "transfer"] = "horizontal"
    answers: Literal["one", "all"] = "one"
    head: Annotated[int, Meta(ge=1, le=1000)] = 1
    algorithm: Algorithm = Algorithm.FEDAVG
    rounds: Annotated[int, Meta(ge=0, le=1_000_000)] = 0
    epochs: Annotated[int, Meta(ge=0, le=1000)] = 0
    round_steps: Annotated[int, Meta(ge=0)] = 0
    participation: Share = 1.0
    quorum: Share = 0.7
    outer: Outer = Outer.AVERAGE
    outer_rate: Positive | None = None
    momentum: Annotated[float, Meta(ge=0.0, lt=1.0)] = 0.3
    pull: Annotated[float, Meta(ge=0.0, le=1.0)] = 0.01
    buffer: Annotated[int, Meta(ge=0, le=1000)] = 0
    examples: Annotated[int, Meta(ge=1)] = 128
    report_s: Positive = 2.0
    ask_again_s: Positive = 1.0
    silence_s: Positive = 15.0
    settle_s: Annotated[float, Meta(ge=0.0)] = 20.0
    scale_lr: bool = True

    @property
    def is_plain(self) -> bool:
        """Whether it is FedAvg of everybody with no plan of rounds: all else follows its paper."""
        has_plan = self.rounds or self.epochs or self.participation < 1
        is_average = (
            self.algorithm is Algorithm.FEDAVG and self.outer is Outer.AVERAGE and not self.outer_rate
        )
        return is_average and self.mode == "horizontal" and not has_plan

    @property
    def is_buffered(self) -> bool:
        """Whether nobody is waited for."""
        return self.algorithm is Algorithm.FEDBUFF

    @property
    def has_control(self) -> bool:
        """Whether clients are corrected by the mean way per step of all."""
        return self.algorithm is Algorithm.SCAFFOLD

    @property
    def is_personal(self) -> bool:
        """Whether results are for data like each peer's own."""
        return self.mode == "transfer"
