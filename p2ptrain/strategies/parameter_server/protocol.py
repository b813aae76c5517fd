"""The settings and messages of `parameter_server`, on which all members must agree."""

from typing import Annotated, Literal

from msgspec import Meta, Struct

from p2ptrain.coordination.setting_types import NonNegative, Positive, PositiveInt, PositiveShare
from p2ptrain.protocol.messages import BlobBytes, BlobName, Message, Natural, Offer, PeerName

SHARDS_MAX = 4
"""A node holds one delta and two versions per shard, which must fit in `limits.HELD_BLOBS_MAX`."""

Shard = Annotated[int, Meta(ge=0, lt=SHARDS_MAX)]


class Config(Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """Settings shared by the whole swarm. Defaults were measured on small models unless noted.

    mode: `sync`: workers wait for each other's deltas; `async`: no worker waits.
    shards: parts of the weights, each with one server; in a small swarm a peer serves several.
    round_steps: optimiser steps per delta; 1 makes each delta a gradient; 0 lets the first shard's server
        choose from the cost of a round, with a minimum of 50.
    quorum: the share of workers that is enough for a version; later deltas are discarded (sync).
    momentum: the servers' heavy-ball momentum; 0 because it breaks under delay (measured).
    examples: validation examples for evaluating deltas and new weights; 64 are enough.
    report_s: the time between evaluations of the local loss, at least 200 times their duration (guess).
    settle_s: a finished peer waits this long for a straggler's next report, or a quarter of its running
        time (guess).
    scale_lr: take longer steps as more members join; false leaves the task's optimiser unchanged.
    """

    mode: Literal["sync", "async"] = "sync"
    shards: Annotated[int, Meta(ge=1, le=SHARDS_MAX)] = SHARDS_MAX
    round_steps: Natural = 0
    quorum: PositiveShare = 0.8
    momentum: Annotated[float, Meta(ge=0.0, lt=1.0)] = 0.0
    examples: PositiveInt = 64
    report_s: Positive = 2.0
    settle_s: NonNegative = 20.0
    scale_lr: bool = True

    @property
    def is_sync(self) -> bool:
        return self.mode == "sync"


class ShardBlob(Struct, frozen=True, array_like=True):
    """A shard's values, to be downloaded from the sender."""

    blob: BlobName
    size_bytes: BlobBytes

    @classmethod
    def of(cls, offer: Offer | None) -> ShardBlob | None:
        return cls(offer.blob, offer.size_bytes) if offer is not None else None


class Servers(Message, frozen=True):
    """The shard assignment that the sender knows. A recipient with a newer one replies with it.

    term, holder: the coordinator that made it.
    number: counts assignments.
    servers: the server of each shard.
    """

    term: Natural
    holder: PeerName
    number: Natural
    servers: Annotated[tuple[PeerName, ...], Meta(max_length=SHARDS_MAX)]


class Grad(Message, frozen=True):
    """Pushes a delta to a shard's server and requests the next version.

    term, number: the assignment that the sender knows.
    turn: the sender's count of rounds.
    version, known: the base of the delta; `known` is None if it was never published or is no longer stored.
    change: the delta; None only requests the newest version.
    samples: the examples behind the delta.
    """

    term: Natural
    number: Natural
    shard: Shard
    turn: Natural
    version: Natural
    known: ShardBlob | None = None
    change: ShardBlob | None = None
    samples: Natural = 0


class Params(Message, frozen=True):
    """A server's reply with one version of its shard.

    turn: copied from the `Grad`.
    steps: the length of the next round, unless the settings fix it; 0 if unspecified.
    """

    term: Natural
    number: Natural
    shard: Shard
    turn: Natural
    version: Natural
    numbers: ShardBlob
    steps: Natural = 0


class Silent(Message, frozen=True):
    """Tells the coordinator that the servers of these shards do not reply."""

    term: Natural
    number: Natural
    shards: Annotated[tuple[Shard, ...], Meta(max_length=SHARDS_MAX)]
