"""What a swarm may decide on about its lines."""

from typing import Annotated, Literal

from msgspec import Meta, Struct

from p2ptrain.strategies.pipeline.stage_assignment import STAGES_MAX

Steps = Annotated[int, Meta(ge=1)]
Positive = Annotated[float, Meta(gt=0.0)]
Share = Annotated[float, Meta(ge=0.0)]


class Config(Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """Settings, equal for the swarm. Defaults are guesses, but for those that others name.

    stages: peers of a line, at most; with each one more a step waits two latencies longer.
    round_steps: optimiser steps of a round: after them the weights of all are put together.
    micro: pieces that a batch is cut into: the more there are, the less peers wait for each other.
    codec: how activations and gradients are written; bf16 takes half the bytes of f32, int8 a quarter.
    examples: held-out examples on which weights are compared.
    tolerance: so much worse on these, as a share, may the weights after a round be, or a claim be wrong.
    silence_s: a peer of a line that gives nothing for so long is given up.
    ask_again_s: a question without answer is repeated after this: messages get lost.
    report_s, settle_s: as in `gossip` and `restart`.
    """

    stages: Annotated[int, Meta(ge=1, le=STAGES_MAX)] = 2
    round_steps: Steps = 50
    micro: Annotated[int, Meta(ge=1, le=256)] = 4
    codec: Literal["f32", "bf16", "int8"] = "bf16"
    examples: Steps = 256
    tolerance: Share = 0.10
    silence_s: Positive = 5.0
    ask_again_s: Positive = 1.0
    report_s: Positive = 2.0
    settle_s: Share = 20.0

    @property
    def weighs_layers(self) -> bool:
        """Always: they are divided among peers."""
        return True
