"""Lets a node that is behind adopt a peer's weights.

A newcomer tries the weights of the peer with the most steps. Step counts are only claims, so it tries a few
other peers if those weights do not arrive or are no better. A node that cannot mix with a partner tries the
partner's weights too: after accepting bad weights early on, it could never mix with any peer again.
"""

import math

from p2ptrain.coordination.contract import Context, Event
from p2ptrain.coordination.offer_check import OfferCheck
from p2ptrain.coordination.robust_mixing import is_harmless
from p2ptrain.protocol.effects import Adopt, Effect, Evaluate, Note, OptimizerState
from p2ptrain.protocol.inputs import Evaluated
from p2ptrain.protocol.messages import Offer
from p2ptrain.protocol.types import OWN, BlobId, PeerId, Ref

TAG = "join"

AHEAD_ROUNDS = 4
"""A newcomer adopts the weights of a peer that is this many rounds ahead (guess)."""

TRIES = 3
"""Offers that a newcomer tries (guess)."""


class CatchUp:
    """Adopts a peer's weights if they beat the local ones on validation data.

    may_join: whether this node still looks for peers that are ahead.
    age: the steps behind the candidate weights, as claimed by their author.
    is_final: whether they are the result of a finished peer.
    compares: false if members' data differ. Then any weights with a finite loss are good enough.
    """

    def __init__(self) -> None:
        self.may_join = self.is_final = False
        self.age = 0
        self.compares = True
        self._check, self._examples, self._may_adopt = OfferCheck(), 0, False
        self._offer: Offer | None = None
        self._like: Ref | None = None
        self._tried: dict[BlobId, PeerId] = {}

    @property
    def is_busy(self) -> bool:
        """Whether weights are being fetched or evaluated."""
        return self._offer is not None

    def reopen(self) -> None:
        """Look for peers that are ahead again, as a newcomer does."""
        self.may_join, self._tried = True, {}

    def fetch_furthest(self, ctx: Context, ahead_step: int, *, finished: bool = False) -> list[Effect]:
        """Fetch the weights of the furthest peer at or past `ahead_step`, preferring an untried peer.

        With `finished`, only final results are tried.
        """
        if not self.may_join or self._offer is not None or len(self._tried) == TRIES:
            return []
        authors = self._tried.values()
        ahead = [
            (report.sender not in authors, report.message.step, report.sender, offer)
            for entry in ctx.reports.entries()
            if (report := entry.report).message.step >= ahead_step
            and report.sender != ctx.me
            and (report.message.finished or not finished)
            and (offer := report.message.offer) is not None
            and offer.blob not in self._tried
            and ctx.trusts(report.sender)
        ]
        if not ahead:
            return []
        _, self.age, author, self._offer = max(ahead, key=lambda found: found[:3])
        self._tried[self._offer.blob], self.is_final, self._like = author, finished, None
        return self._check.begin(ctx, author, self._offer, self._compare, self._on_checked)

    def handle(self, event: Event, examples_max: int, *, may_adopt: bool) -> list[Effect] | None:
        """Handle a catch-up event; return None for any other event."""
        self._examples, self._may_adopt = examples_max, may_adopt
        return self._check.handle(event)

    def measure(self, offer: Offer, examples_max: int, age: int = 0, like: Ref | None = None) -> list[Effect]:
        """Compare fetched weights with the local ones, one offer at a time: replies share a tag.

        If `like` names a local snapshot, they need only be about as good as that.
        """
        if self._offer not in (None, offer):
            return []
        self._offer, self.age, self.is_final = offer, age, self.is_final and self._offer is not None
        self._examples, self._like = examples_max, like
        return self._check.begin_held(offer, self._compare, self._on_checked)

    def _compare(self) -> list[Effect]:
        assert self._offer is not None
        return [Evaluate(TAG, (self._like or OWN, self._offer.blob), examples_max=self._examples)]

    def _on_checked(self, event: Evaluated | None) -> list[Effect]:
        effects = self.decide(event) if event and self._may_adopt else []
        self._offer = None
        return effects

    def decide(self, event: Evaluated) -> list[Effect]:
        """Adopt the candidate if it is good enough."""
        self._check.cancel()
        offer, self._offer = self._offer, None
        if offer is None:
            return []
        own, theirs = event.losses[:2]
        is_better = is_harmless(own, theirs) if self._like else theirs < own
        if not (is_better if self.compares else math.isfinite(theirs)):
            return []
        self.may_join = False
        note = Note("caught_up", {"loss": theirs, "before": own})
        return [note, Adopt(TAG, offer.blob, OptimizerState.RESET)]
