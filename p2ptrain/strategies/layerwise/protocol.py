"""The settings and messages of `layerwise`, on which all members must agree."""

from enum import StrEnum
from typing import Annotated

from msgspec import Meta, Struct

from p2ptrain.coordination.layer_blocks import BlockConfig, is_block
from p2ptrain.coordination.setting_types import Share
from p2ptrain.protocol.inputs import Layer
from p2ptrain.protocol.limits import BLOB_BYTES_MAX
from p2ptrain.protocol.messages import BlobBytes, BlobName, Message, Natural, Number, PeerName
from p2ptrain.protocol.types import PeerId

STEPS_MIN, STEPS_MAX = 16, 64
"""The bounds of an automatic round length (measured)."""

JOBS_MAX = 1024
"""So many jobs fit into a message. In a larger swarm, members take turns."""

LEFT_MAX = 2**31
"""Stands for the remaining steps of a run without a planned length."""


class LossMode(StrEnum):
    """The loss that a block minimises."""

    LOCAL = "local"
    GLOBAL = "global"


class Config(BlockConfig, frozen=True, kw_only=True):
    """Settings shared by the whole swarm. Defaults were measured on small models unless noted.

    mode: `local`: each block minimises its own loss; `global`: it minimises the whole model's loss.
    round_steps: optimiser steps per round; 0 picks 16 to 64, so that training takes at least as long as the
        overhead. Slow peers take fewer.
    group: layers per block, if there are enough peers for all blocks. 0 makes blocks only as thin as saves
        time, with two layers or more on average, because thin blocks learn worse. The other peers then train
        the same blocks, and are averaged.
    turns: peers rotate to the next block after this many rounds, so that it sees all the data. 0 means 4 if
        the data are partitioned, and otherwise never, because rotating then only hurts (measured).
    quorum: the share of layers that must be back at the deadline.
    """

    mode: LossMode = LossMode.LOCAL
    round_steps: Annotated[int, Meta(ge=0)] = 0
    group: Annotated[int, Meta(ge=0)] = 0
    turns: Annotated[int, Meta(ge=0)] = 0
    quorum: Share = 0.75


class Job(Struct, frozen=True, array_like=True):
    """A member's layers, as a half-open range, and its steps."""

    peer: PeerName
    block: tuple[Natural, Natural]
    steps: Natural

    def fits(self, layers: tuple[Layer, ...]) -> bool:
        return is_block(self.block, layers)


class Round(Message, frozen=True):
    """The coordinator's plan for a round. Without `jobs` it only announces the weights.

    base, size_bytes, loss: the global weights, which the sender holds and has measured.
    """

    term: Natural
    round: Natural
    base: BlobName
    size_bytes: BlobBytes
    loss: Number
    jobs: Annotated[tuple[Job, ...], Meta(max_length=JOBS_MAX)] = ()

    def job_of(self, peer: PeerId) -> Job | None:
        return next((job for job in self.jobs if job.peer == peer), None)

    @property
    def peers(self) -> list[PeerId]:
        return [job.peer for job in self.jobs]


class Result(Struct, frozen=True, array_like=True):
    """A trained block, with the loss of the whole model, and the steps and time that it took."""

    blob: BlobName
    size_bytes: BlobBytes
    loss: Number
    steps: Natural
    seconds: Number


class Ready(Message, frozen=True):
    """The sender is idle, and reports what it has made of its last round.

    term: that of the coordinator addressed.
    base, base_bytes: the weights of that `round`; None if the sender has since trained alone.
    left: the sender's remaining steps.
    """

    term: Natural
    round: Natural = 0
    left: Natural = 0
    base: BlobName | None = None
    base_bytes: Annotated[int, Meta(ge=0, le=BLOB_BYTES_MAX)] = 0
    result: Result | None = None
