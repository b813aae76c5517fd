"""Tracks which blobs this node holds, which peers hold others, and which are being downloaded."""

from collections.abc import Iterable, Sequence

from p2ptrain.protocol import limits
from p2ptrain.protocol.effects import Drop, Effect, Fetch, Note
from p2ptrain.protocol.inputs import TrainerReady
from p2ptrain.protocol.types import BlobId, PeerId, Ref, Seconds, remember

HOLDERS_MAX = 8
"""Sources remembered per blob. Only two are used at a time."""

SIZE_RATIO_MAX = 4
"""A peer's blob may be this many times the local size: f32 in a swarm that uses int8."""

NAME_BYTES = 32
"""The size of a row name in vertical training. There are never more rows than values in the weights."""

TOO_LARGE = "it is larger than anything that this swarm needs"


def largest_blob(ready: TrainerReady) -> int:
    """Return the most bytes that a member's weights can have."""
    return limits.BLOB_HEADER_BYTES_MAX + SIZE_RATIO_MAX * ready.blob_bytes + ready.extras_bytes


class BlobIndex:
    """Blob ids only; the bytes are stored elsewhere. `held` is ordered from least to most recently used."""

    __slots__ = (
        "_bytes_max", "_eviction_deferred", "_fetching", "_holders", "_lent", "_of_result", "_pinned",
        "held",
    )  # fmt: skip

    def __init__(self) -> None:
        self.held: dict[BlobId, None] = {}
        self._bytes_max = limits.BLOB_BYTES_MAX
        self._pinned: BlobId | None = None
        self._of_result: Sequence[BlobId] = ()
        self._eviction_deferred = False
        self._holders: dict[BlobId, list[PeerId]] = {}
        self._fetching: dict[BlobId, None] = {}
        self._lent: dict[PeerId, tuple[BlobId, Seconds]] = {}

    def hold(self, blob: BlobId) -> list[Effect]:
        """Add a blob, evicting the least recently used if there are too many."""
        self.held.pop(blob, None)
        self.held[blob] = None
        if self._eviction_deferred:
            return self.make_room()
        return self.trim()

    def trim(self) -> list[Effect]:
        """Evict the least recently used blobs if there are too many, as there can be after a crash."""
        return self._evict_to(limits.HELD_BLOBS_MAX, [lent for lent, _ in self._lent.values()])

    def lend(self, peer: PeerId, blob: BlobId, now: Seconds) -> None:
        """Keep a blob that a peer is downloading, in place of the last one lent to it."""
        remember(self._lent, peer, (blob, now), limits.LENT_BLOBS_MAX)

    def take_back(self, peer: PeerId, blob: BlobId | None = None) -> Seconds | None:
        """End a loan, of any blob if None. Return when it began, or None if there was none."""
        if peer not in self._lent or blob not in (None, self._lent[peer][0]):
            return None
        return self._lent.pop(peer)[1]

    def use(self, refs: Iterable[Ref]) -> None:
        """Mark blobs as recently used."""
        for ref in refs:
            if ref in self.held:
                del self.held[BlobId(ref)]
                self.held[BlobId(ref)] = None

    def make_room(self, *, now: bool = True) -> list[Effect]:
        """Evict all but the pinned and most recently used blobs.

        `now=False` defers this until the next blob arrives. Use it before the strategy has started, when the
        best local weights are not pinned yet.
        """
        self._eviction_deferred = not now
        if self._eviction_deferred:
            return []
        dropped = self._evict_to(limits.CROWDED_BLOBS_MAX)
        return [Note("thinned", {"count": len(dropped)}), *dropped] if dropped else []

    def _evict_to(self, most: int, spared: Sequence[BlobId] = ()) -> list[Effect]:
        effects: list[Effect] = []
        pinned = [one for one in dict.fromkeys((self._pinned, *self._of_result)) if one in self.held]
        while len(self.held) > min(most + len(pinned), limits.HELD_BLOBS_MAX + 1):
            oldest = next(old for old in self.held if old not in pinned and old not in spared)
            del self.held[oldest]
            effects.append(Drop(oldest))
        return effects

    def pin(self, blob: BlobId) -> None:
        """Protect the blob that this node's report offers from eviction."""
        self._pinned = blob

    def pin_for_result(self, blobs: Sequence[BlobId]) -> None:
        """Also protect the result, and the weights from which it may yet be made."""
        self._of_result = blobs

    def drop(self, blob: BlobId) -> list[Effect]:
        """Delete a blob unless it is pinned."""
        if blob in (self._pinned, *self._of_result) or blob not in self.held:
            return []
        del self.held[blob]
        return [Drop(blob)]

    def add_holder(self, blob: BlobId, peer: PeerId) -> None:
        holders = self._holders.get(blob)
        if holders is None:
            remember(self._holders, blob, [peer], limits.REPORTS_MAX)
        elif len(holders) < HOLDERS_MAX and peer not in holders:
            holders.append(peer)

    def holders(self, blob: BlobId) -> list[PeerId]:
        """Return the peers that claim to hold a blob."""
        return self._holders.get(blob, [])

    def is_fetching(self, blob: BlobId) -> bool:
        return blob in self._fetching

    def expect(self, ready: TrainerReady, *, has_names: bool) -> None:
        """Limit downloads by the model's size, since a bogus 16 GiB offer could take days to fetch."""
        names_bytes = NAME_BYTES * (ready.numbers or ready.parameters) if has_names else 0
        self._bytes_max = largest_blob(ready) + names_bytes

    def refusal(self, fetch: Fetch) -> str:
        """Return why an offer cannot be downloaded, or an empty string."""
        if not fetch.sources:
            return "no peer offers it"
        return TOO_LARGE if fetch.size_bytes > self._bytes_max else ""

    def begin_fetch(self, fetch: Fetch) -> str:
        """Register a download. Return why it is refused, or an empty string."""
        if refusal := self.refusal(fetch):
            return refusal
        if len(self._fetching) >= limits.FETCHES_MAX:
            return "too many fetches at once"
        self._fetching[fetch.blob] = None
        return ""

    def end_fetch(self, blob: BlobId) -> bool:
        """Unregister a finished or failed download, and return whether it was registered."""
        if blob not in self._fetching:
            return False
        del self._fetching[blob]
        return True
