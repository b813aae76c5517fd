"""The settings and messages of `layerwise`, on which all members must agree."""

from enum import StrEnum
from typing import Annotated

from msgspec import Meta

from p2ptrain.coordination.layer_blocks import BlockConfig
from p2ptrain.coordination.setting_types import Share
from p2ptrain.protocol.messages import BlobBytes, BlobName, Message, Natural, Number, Offer

STEPS_MIN, STEPS_MAX = 16, 64
"""The bounds of an automatic round length (measured)."""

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


class Lead(Message, frozen=True):
    """The sender coordinates this term and requests the recipient's newest weights."""

    term: Natural


class Here(Message, frozen=True):
    """The sender is idle and reports its newest global weights.

    term: the term of the coordinator addressed.
    round: the round that starts from these weights; meaningless without `newest`.
    left: the sender's remaining steps.
    newest: the weights, with the loss that the sender measured.
    """

    term: Natural
    round: Natural
    left: Natural
    newest: Offer | None = None


class Assign(Message, frozen=True):
    """Asks a worker to train a block of layers from the global weights.

    term: the coordinator's term.
    round: counts merges.
    blob, size_bytes: the global weights, held by the sender.
    loss: their loss, as measured by the sender.
    begin, end: the layers, as a half-open range.
    steps: the steps to take; 0 means that these are the final weights.
    """

    term: Natural
    round: Natural
    blob: BlobName
    size_bytes: BlobBytes
    loss: Number
    begin: Natural
    end: Natural
    steps: Natural


class Result(Message, frozen=True):
    """A worker's trained block.

    term: the term of the coordinator addressed.
    round, base: the round and the weights that training started from.
    begin, end: the layers, as a half-open range.
    blob, size_bytes: the weights of these layers.
    loss: the loss of the whole model with them, as measured by the sender.
    steps: the steps taken.
    seconds: the time that they took.
    left: the sender's remaining steps.
    """

    term: Natural
    round: Natural
    base: BlobName
    begin: Natural
    end: Natural
    blob: BlobName
    size_bytes: BlobBytes
    loss: Number
    steps: Natural
    seconds: Number
    left: Natural
