"""What a swarm may decide on about its servers."""

from typing import Annotated, Literal

from msgspec import Meta, Struct

from p2ptrain.protocol.messages import Natural
from p2ptrain.strategies.parameter_server.messages import SHARDS_MAX

USUAL_STEPS = 50

Steps = Annotated[int, Meta(ge=1)]


class Config(Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """Settings, equal for the swarm. Defaults: measured on small nets, 2026-11, unless said otherwise.

    mode: `sync`: all wait for each other's changes; `async`: nobody waits.
    shards: pieces of the weights with a server each; with fewer peers one serves several.
    round_steps: optimiser steps of a change; 1: each change is a gradient; 0: the first shard's server
        chooses, by what a round costs, and at least 50.
    quorum: this share of the workers is enough for a version; who comes later was in vain (sync).
    staleness: changes that are so many versions late are not taken; 0: twice the number of workers (async).
    momentum: of the servers' heavy ball; breaks under delay (measured), so 0.
    examples: held-out examples on which changes and new weights are measured; 64 are enough.
    report_s: time between two measurements of the own loss, or 200 times as long as one takes (guess).
    settle_s: at the end, so long is waited for somebody's next steps, or a quarter of the own time (guess).
    scale_lr: members take longer steps, the more of them there are; false: the task's optimiser as it is.
    tolerance: as in `restart`.
    """

    mode: Literal["sync", "async"] = "sync"
    shards: Annotated[int, Meta(ge=1, le=SHARDS_MAX)] = SHARDS_MAX
    round_steps: Natural = 0
    quorum: Annotated[float, Meta(gt=0.0, le=1.0)] = 0.8
    staleness: Natural = 0
    momentum: Annotated[float, Meta(ge=0.0, lt=1.0)] = 0.0
    examples: Steps = 64
    report_s: Annotated[float, Meta(gt=0.0)] = 2.0
    settle_s: Annotated[float, Meta(ge=0.0)] = 20.0
    tolerance: Annotated[float, Meta(ge=0.0)] = 0.10
    scale_lr: bool = True
