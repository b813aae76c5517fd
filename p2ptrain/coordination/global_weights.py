"""Tracks the weights that a coordinator's rounds start from."""

from msgspec import Struct

from p2ptrain.coordination.bookkeeping import remember
from p2ptrain.protocol.messages import Offer
from p2ptrain.protocol.types import BlobId

HISTORY_MAX = 64
"""Earlier global weights that are still recognised (guess)."""

ROUND_MAX = 2**53
"""The largest integer that a message can hold."""


class RoundWeights(Struct, frozen=True):
    """Global weights, and the number of the round that starts from them."""

    number: int
    offer: Offer


class NewestWeights:
    """The newest global weights that this node has accepted.

    round: the round that starts from `weights`.
    before: the previous global weights.
    """

    def __init__(self) -> None:
        self.round = 0
        self.weights: Offer | None = None
        self.before: BlobId | None = None
        self._seen: dict[BlobId, None] = {}

    def snapshot(self) -> RoundWeights | None:
        return RoundWeights(self.round, self.weights) if self.weights else None

    def set(self, round_: int, weights: Offer) -> None:
        """Record newer weights, or the same weights in a later round."""
        if self.weights is not None and self.weights.blob != weights.blob:
            self.before = self.weights.blob
        self.round, self.weights = min(round_, ROUND_MAX), weights
        self.mark_seen(weights.blob)

    def mark_seen(self, blob: BlobId) -> None:
        if self.is_new(blob):
            remember(self._seen, blob, None, HISTORY_MAX)

    def is_new(self, blob: BlobId) -> bool:
        return blob not in self._seen
