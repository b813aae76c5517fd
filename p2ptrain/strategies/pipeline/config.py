"""Settings of `pipeline`."""

from typing import Annotated, Literal

from msgspec import Meta, Struct

from p2ptrain.strategies.pipeline.stage_assignment import STAGES_MAX
from p2ptrain.strategy.finalisation import NonNegative, Positive, PositiveInt


class Config(Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """Settings shared by the whole swarm. Defaults are guesses, except those taken from other strategies.

    stages: the most peers in a pipeline; each adds two latencies to every step.
    round_steps: optimiser steps per round, after which all layers are merged.
    micro: micro-batches per batch; more of them reduce idle time.
    codec: the format of activations and gradients; bf16 takes half the bytes of f32, int8 a quarter.
    examples: validation examples for comparing weights.
    tolerance: the share by which a round's weights may be worse, or a claimed loss wrong.
    silence_s: the timeout for a silent peer in a pipeline.
    ask_again_s: an unanswered request is repeated after this time.
    report_s, settle_s: as in `gossip` and `restart`.
    """

    stages: Annotated[int, Meta(ge=1, le=STAGES_MAX)] = 2
    round_steps: PositiveInt = 50
    micro: Annotated[int, Meta(ge=1, le=256)] = 4
    codec: Literal["f32", "bf16", "int8"] = "bf16"
    examples: PositiveInt = 256
    tolerance: NonNegative = 0.10
    silence_s: Positive = 5.0
    ask_again_s: Positive = 1.0
    report_s: Positive = 2.0
    settle_s: NonNegative = 20.0

    @property
    def weighs_layers(self) -> bool:
        return True
