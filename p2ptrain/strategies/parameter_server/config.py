from typing import Annotated, Literal

from msgspec import Meta, Struct

from p2ptrain.protocol.messages import Natural
from p2ptrain.strategies.parameter_server.messages import SHARDS_MAX
from p2ptrain.strategy.base import NonNegative, Positive, PositiveInt, PositiveShare

USUAL_STEPS = 50


class Config(Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """Settings shared by the whole swarm. Defaults were measured on small models unless noted.

    mode: `sync`: workers wait for each other's deltas; `async`: no worker waits.
    shards: parts of the weights, each with one server; in a small swarm a peer serves several.
    round_steps: optimiser steps per delta; 1 makes each delta a gradient; 0 lets the first shard's server
        choose from the cost of a round, with a minimum of 50.
    quorum: the share of workers that is enough for a version; later deltas are discarded (sync).
    staleness: deltas more than this many versions old are discarded; 0 means twice the workers (async).
    momentum: the servers' heavy-ball momentum; 0 because it breaks under delay (measured).
    examples: validation examples for evaluating deltas and new weights; 64 are enough.
    report_s: the time between evaluations of the local loss, at least 200 times their duration (guess).
    settle_s: a finished peer waits this long for a straggler's next report, or a quarter of its running
        time (guess).
    scale_lr: take longer steps as more members join; false leaves the task's optimiser unchanged.
    tolerance: as in `restart`.
    """

    mode: Literal["sync", "async"] = "sync"
    shards: Annotated[int, Meta(ge=1, le=SHARDS_MAX)] = SHARDS_MAX
    round_steps: Natural = 0
    quorum: PositiveShare = 0.8
    staleness: Natural = 0
    momentum: Annotated[float, Meta(ge=0.0, lt=1.0)] = 0.0
    examples: PositiveInt = 64
    report_s: Positive = 2.0
    settle_s: NonNegative = 20.0
    tolerance: NonNegative = 0.10
    scale_lr: bool = True
