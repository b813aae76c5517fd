"""Finds the newest good weights for a new coordinator to resume from."""

import math
from collections.abc import Container
from functools import partial

from p2ptrain.coordination.bookkeeping import describe_claim, offer_of
from p2ptrain.coordination.claims import BROKEN, TOLERANCE, is_acceptable, is_within
from p2ptrain.coordination.contract import Context, Event
from p2ptrain.coordination.global_weights import NewestWeights, RoundWeights
from p2ptrain.coordination.layer_blocks import BlockConfig
from p2ptrain.coordination.leader_election import within_reach
from p2ptrain.coordination.offer_check import OfferCheck
from p2ptrain.protocol.effects import Effect, Evaluate, Publish
from p2ptrain.protocol.inputs import Evaluated, LearnFailed, Published
from p2ptrain.protocol.types import OWN, PeerId, Seconds

TRIES = 3
"""Candidates that a new coordinator evaluates, since the newest may be lies (guess)."""

WAITS_MAX = 3
"""Retry intervals for which a new coordinator waits for unheard members (guess)."""

REPLY_S = 2.0
"""How long a new coordinator waits for replies (guess)."""


def is_gathering(ctx: Context, heard: Container[PeerId], since: Seconds, ask_again_s: Seconds) -> bool:
    """Return whether a new coordinator should wait for more members to report."""
    waits = WAITS_MAX if any(peer not in heard for peer in ctx.active_partners()) else ctx.expects_others()
    return ctx.now < since + waits * ask_again_s


class Failover:
    """A new coordinator's search for the newest good weights. Each peer's claim is evaluated first.

    Weights whose loss is not stated, and so is inf, must be comparable to the local ones.

    Args:
        tag: a unique tag for trainer requests.
        known: this node's newest weights, with their local loss.
        asked, until: the peers that should reply, and their deadline.

    Attributes:
        missing: the peers that have yet to report their newest weights.
        found: the weights to resume from.
        has_failed: none were found, and the local ones are unusable or cannot be published.
    """

    def __init__(
        self, config: BlockConfig, tag: str, known: NewestWeights, asked: list[PeerId], until: Seconds
    ) -> None:
        self.found: RoundWeights | None = None
        self.has_failed = False
        self.is_asking = True
        self._config, self._tag, self._until = config, tag, until
        self._known, self._number = known.snapshot(), known.round
        self.missing = dict.fromkeys(asked)
        self._candidates: list[tuple[PeerId, RoundWeights]] = []
        self._check = OfferCheck()
        self._tries = 0
        self._loss = math.nan

    def on_idle(self, peer: PeerId, newest: RoundWeights | None) -> None:
        if peer in self.missing:
            del self.missing[peer]
            if newest is not None:
                self._candidates.append((peer, newest))

    def go_on(self, ctx: Context) -> list[Effect]:
        """Start evaluating the candidates once all peers have replied or timed out."""
        missing = [peer for peer in self.missing if ctx.is_available(peer)]
        if not self.is_asking or (missing and ctx.now < self._until):
            return []
        self.is_asking = False
        self._candidates.sort(key=lambda named: (named[1].number, -named[1].offer.loss, named[0]))
        return self._next(ctx)

    def handle(self, ctx: Context, event: Event) -> list[Effect]:
        match event:
            case Evaluated() if event.tag == self._tag and event.losses:
                self._loss = event.losses[0]
                self.has_failed = not math.isfinite(self._loss)
                return [] if self.has_failed else [Publish(self._tag)]
            case Published() if event.tag == self._tag and self.found is None:
                self.found = RoundWeights(self._number, offer_of(event, self._loss))
            case LearnFailed() if event.tag == self._tag:
                self.has_failed = True
        return self._check.handle(event) or []

    def _next(self, ctx: Context) -> list[Effect]:
        least = self._number if self._known or self._number else -1
        while self._candidates and self._tries < TRIES:
            author, newest = self._candidates.pop()
            if least < newest.number and ctx.trusts(author):
                number = within_reach(newest.number, self._number)
                self._tries += 1
                refs = (newest.offer.blob,) if math.isfinite(newest.offer.loss) else (OWN, newest.offer.blob)
                evaluate = Evaluate(f"{self._tag}:{self._tries}", refs, examples_max=self._config.examples)
                decide = partial(self._on_checked, ctx, author, RoundWeights(number, newest.offer))
                return self._check.begin(ctx, author, newest.offer, evaluate, decide)
        if self._known is not None and ctx.holds(self._known.offer.blob):
            self.found = self._known
            return []
        return [Evaluate(self._tag, (OWN,), examples_max=self._config.examples)]

    def _on_checked(
        self, ctx: Context, author: PeerId, newest: RoundWeights, event: Evaluated | None
    ) -> list[Effect]:
        if event is None:
            return self._next(ctx)
        loss, error, claimed = event.losses[-1], event.errors[-1], newest.offer.loss
        known = self._known.offer.loss if self._known else math.inf
        if not math.isfinite(claimed):
            if not is_within(loss, event.losses[0], BROKEN):
                return self._next(ctx)
        elif not is_acceptable(loss, error, claimed, known, TOLERANCE):
            return [*ctx.blame(author, describe_claim(claimed, loss), loss), *self._next(ctx)]
        self.found = RoundWeights(newest.number, offer_of(newest.offer, loss))
        return []
