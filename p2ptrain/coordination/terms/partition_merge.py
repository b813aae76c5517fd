"""Chooses the weights to go on with when a partition has healed."""

import math
from typing import Protocol

from p2ptrain.coordination.bookkeeping import RequestTags, finite_or_inf, offer_of
from p2ptrain.coordination.outer_step import SCRATCH
from p2ptrain.protocol.effects import Combine, Effect, Evaluate, Note, Publish
from p2ptrain.protocol.inputs import Evaluated, LearnFailed, Published
from p2ptrain.protocol.messages import Offer
from p2ptrain.protocol.types import BlobId, Ranges, Ref


class Side(Protocol):
    """The other side's global weights, and the round that starts from them."""

    @property
    def round(self) -> int: ...
    @property
    def blob(self) -> BlobId | None: ...
    @property
    def size_bytes(self) -> int: ...


class PartitionMerge:
    """Picks the best of two lineages of global weights and their midpoint, by validation loss.

    body: the shared ranges; empty means all.
    other: the side being compared, if any.
    chosen: the weights to continue from once `is_decided`; None keeps this side's.
    own_round: if it is set, the side with more rounds is picked, whatever its loss.
    """

    def __init__(self, examples: int) -> None:
        self._examples, self._tag = examples, RequestTags()
        self._own: Ref | None = None
        self.body: Ranges = ()
        self.own_round: int | None = None
        self.other: Side | None = None
        self.chosen: Offer | None = None
        self.is_decided = False

    def clear(self) -> None:
        self._own = self.other = self.chosen = None
        self.is_decided = False

    def give_up(self, other: Side) -> None:
        """Keep this side's weights because the other side's are unavailable."""
        self.other, self.is_decided = other, True

    def begin(self, own: Ref, other: Side) -> list[Effect]:
        """Start the comparison. The other side's weights must be downloaded."""
        if other.blob is None:
            return []
        self.clear()
        self._own, self.other = own, other
        self._tag.advance()
        mix = Combine(self._tag("side"), SCRATCH, ((0.5, own), (0.5, other.blob)))
        refs = (own, other.blob, SCRATCH)
        return [mix, Evaluate(self._tag("side"), refs, examples_max=self._examples, ranges=self.body)]

    def handle(self, event: Evaluated | LearnFailed | Published) -> list[Effect]:
        other = self.other
        if other is None or other.blob is None or event.tag not in (self._tag("side"), self._tag("joined")):
            return []
        if isinstance(event, Published):
            self.chosen = offer_of(event)
        if isinstance(event, Evaluated):
            own, theirs, both = finite_or_inf(event.losses)
            note = Note("sides", {"own": own, "theirs": theirs, "both": both})
            if self.own_round is not None and math.isfinite(own + theirs):
                own, theirs, both = -self.own_round, -other.round, math.inf
            if both < min(own, theirs) and self._own is not None:
                mix = Combine(self._tag("joined"), SCRATCH, ((0.5, self._own), (0.5, other.blob)))
                return [note, mix, Publish(self._tag("joined"), SCRATCH, ranges=self.body)]
            self.chosen = Offer(other.blob, other.size_bytes, 0.0) if theirs < own else None
            self.is_decided = True
            return [note]
        self.is_decided = True
        return []
