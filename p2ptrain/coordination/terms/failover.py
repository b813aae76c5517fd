"""Finds the newest good weights for a new coordinator to resume from."""

import math
from collections.abc import Container, Mapping
from functools import partial

from p2ptrain.coordination.bookkeeping import offer_of
from p2ptrain.coordination.claims import BROKEN, is_within
from p2ptrain.coordination.contract import Context, Event
from p2ptrain.coordination.global_weights import RoundWeights
from p2ptrain.coordination.offer_check import OfferCheck
from p2ptrain.protocol.effects import Effect, Evaluate, Publish
from p2ptrain.protocol.inputs import Evaluated, LearnFailed, Published
from p2ptrain.protocol.messages import Offer
from p2ptrain.protocol.types import OWN, PeerId, Seconds

TAG = "lead:base"

TRIES = 3
"""Candidates that a new coordinator evaluates, since the newest may be lies (guess)."""

WAITS_MAX = 3
"""Retry intervals for which a new coordinator waits for unheard members (guess)."""


def is_gathering(ctx: Context, heard: Container[PeerId], since: Seconds, ask_again_s: Seconds) -> bool:
    """Return whether a new coordinator should wait for more members to report."""
    waits = WAITS_MAX
    if all(peer in heard for peer in ctx.active_partners()):  # others may be about to connect
        waits = any(peer not in heard for peer in ctx.membership.trainers)
    return ctx.now < since + waits * ask_again_s


class Failover:
    """Tries the weights that members have reported, the newest first, and at last takes the local ones.

    A member's weights must be comparable to the local ones.

    Attributes:
        found: the weights to resume from.
        has_failed: none were found, and the local ones are unusable or cannot be published.
    """

    def __init__(self, reported: Mapping[PeerId, RoundWeights], examples: int) -> None:
        self.found: Offer | None = None
        self.has_failed = False
        self._candidates = sorted(reported.items(), key=lambda named: (named[1].number, named[0]))
        self._examples = examples
        self._check = OfferCheck()
        self._tries = 0
        self._loss = math.nan

    def try_next(self, ctx: Context) -> list[Effect]:
        while self._candidates and self._tries < TRIES:
            author, newest = self._candidates.pop()
            if ctx.trusts(author):
                self._tries += 1
                refs = OWN, newest.offer.blob
                evaluate = Evaluate(f"{TAG}:{self._tries}", refs, examples_max=self._examples)
                decide = partial(self._on_checked, ctx, newest.offer)
                return self._check.begin(ctx, author, newest.offer, evaluate, decide)
        return [Evaluate(TAG, (OWN,), examples_max=self._examples)]

    def handle(self, event: Event) -> list[Effect]:
        match event:
            case Evaluated() if event.tag == TAG and event.losses:
                self._loss = event.losses[0]
                self.has_failed = not math.isfinite(self._loss)
                return [] if self.has_failed else [Publish(TAG)]
            case Published() if event.tag == TAG and self.found is None:
                self.found = offer_of(event, self._loss)
            case LearnFailed() if event.tag == TAG:
                self.has_failed = True
        return self._check.handle(event) or []

    def _on_checked(self, ctx: Context, offer: Offer, event: Evaluated | None) -> list[Effect]:
        if event is None or not is_within(event.losses[-1], event.losses[0], BROKEN):
            return self.try_next(ctx)
        self.found = offer_of(offer, event.losses[-1])
        return []
