"""Messages between workers, servers and the coordinator."""

from typing import Annotated

from msgspec import Meta, Struct

from p2ptrain.protocol.messages import BlobBytes, BlobName, Message, Natural, Offer, PeerName

SHARDS_MAX = 4
"""A node holds one delta and two versions per shard, which must fit in `limits.HELD_BLOBS_MAX`."""

Shard = Annotated[int, Meta(ge=0, lt=SHARDS_MAX)]


class ShardBlob(Struct, frozen=True, array_like=True):
    """A shard's values, to be downloaded from the sender."""

    blob: BlobName
    size_bytes: BlobBytes

    @classmethod
    def of(cls, offer: Offer | None) -> "ShardBlob | None":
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
