"""The settings and messages of `pipeline`, on which all members must agree."""

from hashlib import sha256
from typing import Annotated, Literal

import msgspec
from msgspec import Meta, Struct

from p2ptrain.coordination.layer_blocks import Block, BlockConfig
from p2ptrain.coordination.setting_types import Positive, PositiveInt
from p2ptrain.protocol import limits
from p2ptrain.protocol.messages import BlobBytes, BlobName, Message, Natural, Number
from p2ptrain.protocol.types import PeerId
from p2ptrain.strategies.pipeline.stage_assignment import STAGES_MAX, Pipeline

PIPELINES_MAX, MICRO_MAX = 512, 256

Size = Annotated[int, Meta(ge=0, le=limits.BLOB_BYTES_MAX)]


class Config(BlockConfig, frozen=True, kw_only=True):
    """Settings shared by the whole swarm. Defaults are guesses, except those taken from other strategies.

    stages: the most peers in a pipeline, unless memory needs more; each adds two latencies to every step.
    round_steps: optimiser steps per round, after which all layers are merged.
    micro: micro-batches per batch; more of them reduce idle time.
    codec: the format of activations and gradients; bf16 takes half the bytes of f32, int8 a quarter.
    silence_s: the timeout for a silent peer in a pipeline.
    split: members hold only their stage in memory. `swarm create` chooses this from 10 million parameters.
    """

    stages: Annotated[int, Meta(ge=1, le=STAGES_MAX)] = 2
    round_steps: PositiveInt = 50
    micro: Annotated[int, Meta(ge=1, le=MICRO_MAX)] = 4
    codec: Literal["f32", "bf16", "int8"] = "bf16"
    silence_s: Positive = 5.0
    split: bool = False


class StageJob(Struct, frozen=True):
    """A member's arguments for `Stage`. `name` identifies the pipeline, so that only its stages connect."""

    name: str
    steps: int
    block: Block
    before: PeerId | None
    after: PeerId | None


class Round(Message, frozen=True):
    """The coordinator's plan for a round. Without `lines` (pipelines) it only announces the weights."""

    term: Natural
    round: Natural
    base: BlobName
    size_bytes: BlobBytes
    lines: Annotated[tuple[Pipeline, ...], Meta(max_length=PIPELINES_MAX)] = ()

    def part(self, peer: PeerId) -> StageJob | None:
        for pipeline in self.lines:
            peers = [place.peer for place in pipeline.places]
            if peer in peers:
                at, around = peers.index(peer), [None, *peers, None]
                name = sha256(msgspec.msgpack.encode((self.round, self.base, pipeline))).hexdigest()[:32]
                block = (pipeline.places[at].first, pipeline.places[at].last)
                return StageJob(name, pipeline.steps, block, around[at], around[at + 2])
        return None

    @property
    def peers(self) -> list[PeerId]:
        return [place.peer for pipeline in self.lines for place in pipeline.places]


class Ready(Message, frozen=True):
    """The sender is idle and reports the result of its last round, if any.

    round, base: the last round that the sender knows, and its weights.
    step: the sender's total optimiser steps.
    taken: its steps in that round.
    pace: its seconds per step with all layers; 0 if unknown.
    piece, piece_bytes, loss: its trained layers, and the loss of the model with them.
    room: its bytes of memory for a stage; 0 if it holds the whole model.
    """

    term: Natural
    round: Natural = 0
    step: Natural = 0
    base: BlobName | None = None
    base_bytes: Size = 0
    taken: Natural = 0
    pace: Number = 0.0
    piece: BlobName | None = None
    piece_bytes: Size = 0
    loss: Number = 0.0
    room: Natural = 0
