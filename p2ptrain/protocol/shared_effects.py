"""The effects with which `diloco` has the trainer work on the shared weights."""

from enum import StrEnum

from msgspec import field

from p2ptrain.protocol.effects import Effect
from p2ptrain.protocol.types import BlobId, Slot

WHOLE = 1 << 12
"""A `Span` counts in these parts of a fragment, so a strategy need not know the model's layout."""

Span = tuple[int, int]
"""A slice of a fragment: a half-open range from 0 to `WHOLE`."""


class OpenShared(Effect, frozen=True):
    """Set up the weights that all members hold alike. Reply: `Shared`.

    They come from the `snapshot`, which also replaces the local weights; or else from the checkpoint, unless
    `is_fresh`; or else from the local weights. A `label` is any bytes, and is saved with them.

    A checkpoint has them as they were a few `Apply` earlier, in case no other member has applied those.

    rewinds: undo those few now.
    sweeps: list the pieces that an earlier run has left, and delete those that are not whole.
    snapshot_parts: one for each fragment. `snapshot` is then the first.
    is_keyframe: round the weights that `is_fresh` takes; see `Apply`.
    """

    tag: str
    fragments: int
    is_fresh: bool = False
    snapshot: BlobId | None = None
    label: bytes = b""
    rewinds: bool = False
    sweeps: bool = False
    snapshot_parts: tuple[BlobId, ...] = ()
    is_keyframe: bool = False


class Encode(Effect, frozen=True):
    """Write how a fragment of the local weights differs from the shared ones. Reply: `Encoded`."""

    tag: str
    fragment: int
    spans: tuple[Span, ...]


class Aggregate(Effect, frozen=True, omit_defaults=True):
    """Write the robust mean of members' pieces, given with their examples. Reply: `Encoded`.

    claimed: write nothing, but test whether this piece is that mean. The reply is then `Checked`.
    doubted: the indices of parts that are compared with the others, but left out.
    planned: the examples that the plan expects behind a part; 1 without a plan.
    may_disagree: members' data differ, so no part is left out for its direction.
    unproven: the indices of parts whose members have no standing. They must agree with the rest.
    """

    tag: str
    fragment: int
    span: Span
    parts: tuple[tuple[int, BlobId], ...]
    claimed: BlobId | None = field(default_factory=lambda: None)  # a factory, so that journals never omit it
    doubted: tuple[int, ...] = field(default_factory=lambda: ())
    planned: int = field(default_factory=lambda: 0)
    may_disagree: bool = False
    unproven: tuple[int, ...] = ()


class Screen(Effect, frozen=True):
    """Test cheaply whether a mean looks like earlier ones, and like the own update. Reply: `Checked`.

    cosine: the least that an honest mean has with the fragment's last `Encode`; None if there is none.
    """

    tag: str
    fragment: int
    span: Span
    mean: BlobId
    cosine: float | None


class LocalChange(StrEnum):
    """What `Apply` does with the difference between a fragment's local and shared weights."""

    SENT = "sent"
    """The last `Encode` was for these means, so only the rest is kept."""
    KEPT = "kept"
    """The means do not hold it, so what it has beyond them is kept for the next round."""
    DROP = "drop"
    TAKEN = "taken"
    """The local weights took this step before it was undone, so they stay as they are."""


class Apply(Effect, frozen=True):
    """Take the outer step on some slices of a fragment, and move the local weights along. Reply: `Shared`.

    is_last: nothing up to here will be undone; see `OpenShared`.
    is_keyframe: then round all shared weights, so that their snapshot is small. That cannot be undone either.
    """

    tag: str
    fragment: int
    means: tuple[tuple[Span, BlobId], ...]
    rate: float
    momentum: float
    change: LocalChange
    label: bytes
    is_last: bool = False
    is_keyframe: bool = False


class WriteSnapshot(Effect, frozen=True):
    """Write the shared weights and their momentum as one piece, alike on every member. Reply: `Encoded`.

    fragment: write only this fragment's part of a snapshot.
    """

    tag: str
    fragment: int | None = None


class ReadShared(Effect, frozen=True):
    """Copy the shared weights, or those in a snapshot, to a slot or `OWN`. Reply: `Combined`.

    snapshot_parts: see `OpenShared`.
    """

    tag: str
    out: Slot
    snapshot: BlobId | None = None
    snapshot_parts: tuple[BlobId, ...] = ()


class Discard(Effect, frozen=True):
    """Delete pieces."""

    blobs: tuple[BlobId, ...]


SharedRequest = OpenShared | Encode | Aggregate | Screen | Apply | WriteSnapshot | ReadShared
SharedEffect = SharedRequest | Discard
