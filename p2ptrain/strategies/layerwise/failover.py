import math

from p2ptrain.protocol.effects import Effect, Evaluate, Publish
from p2ptrain.protocol.inputs import Evaluated, Fetched, FetchFailed, LearnFailed, Published
from p2ptrain.protocol.types import OWN, PeerId, Seconds
from p2ptrain.strategies.layerwise.config import Config
from p2ptrain.strategy.bookkeeping import describe_claim, offer_of
from p2ptrain.strategy.catch_up import NewestWeights, RoundWeights
from p2ptrain.strategy.contract import Context, Event
from p2ptrain.strategy.finalisation import is_acceptable
from p2ptrain.strategy.leader_election import within_reach

TRIES = 3
"""Candidates that a new coordinator evaluates, since the newest may be lies (guess)."""


class Failover:
    """A new coordinator's search for the newest good weights. Each peer's claim is evaluated first.

    Args:
        tag: a unique tag for trainer requests.
        known: this node's newest weights, with their local loss.
        asked, until: the peers that should reply, and their deadline.

    Attributes:
        found: the weights to resume from.
        has_failed: none were found, and the local ones are unusable or cannot be published.
    """

    def __init__(
        self, config: Config, tag: str, known: NewestWeights, asked: list[PeerId], until: Seconds
    ) -> None:
        self.found: RoundWeights | None = None
        self.has_failed = False
        self.is_asking = True
        self._config, self._tag, self._until = config, tag, until
        self._known, self._number = known.snapshot(), known.round
        self._missing = dict.fromkeys(asked)
        self._candidates: list[tuple[PeerId, RoundWeights]] = []
        self._candidate: tuple[PeerId, RoundWeights] | None = None
        self._tries = 0
        self._loss = math.nan

    @property
    def missing(self) -> list[PeerId]:
        return list(self._missing)

    def hear(self, peer: PeerId, newest: RoundWeights | None) -> None:
        if peer in self._missing:
            del self._missing[peer]
            if newest is not None:
                self._candidates.append((peer, newest))

    def go_on(self, ctx: Context) -> list[Effect]:
        """Start evaluating the candidates once all peers have replied or timed out."""
        missing = [peer for peer in self._missing if ctx.is_trusted_partner(peer)]
        if not self.is_asking or (missing and ctx.now < self._until):
            return []
        self.is_asking = False
        self._candidates.sort(key=lambda named: (named[1].number, -named[1].offer.loss, named[0]))
        return self._next(ctx)

    def handle(self, ctx: Context, event: Event) -> list[Effect]:
        match event:
            case Fetched(blob=blob) if self._candidate and self._candidate[1].offer.blob == blob:
                return [Evaluate(self._candidate_tag(), (blob,), examples_max=self._config.examples)]
            case FetchFailed(blob=blob) if self._candidate and self._candidate[1].offer.blob == blob:
                return self._next(ctx)
            case LearnFailed() if self._candidate and event.tag == self._candidate_tag():
                return self._next(ctx)
            case Evaluated() if self._candidate and event.tag == self._candidate_tag() and event.losses:
                return self._on_measured(ctx, *self._candidate, event)
            case Evaluated() if event.tag == self._tag and event.losses:
                self._loss = event.losses[0]
                self.has_failed = not math.isfinite(self._loss)
                return [] if self.has_failed else [Publish(self._tag)]
            case Published() if event.tag == self._tag and self.found is None:
                offer = offer_of(event, self._loss)
                self.found = RoundWeights(self._number, offer)
            case LearnFailed() if event.tag == self._tag:
                self.has_failed = True
            case _:
                pass
        return []

    def _candidate_tag(self) -> str:
        return f"{self._tag}:{self._tries}"

    def _next(self, ctx: Context) -> list[Effect]:
        self._candidate = None
        least = self._number if self._known or self._number else -1
        while self._candidates and self._tries < TRIES:
            author, newest = self._candidates.pop()
            if least < newest.number and ctx.trusts(author):
                number = within_reach(newest.number, self._number)
                self._candidate = (author, RoundWeights(number, newest.offer))
                self._tries += 1
                return [ctx.fetch(author, newest.offer)]
        if self._known is not None and ctx.holds(self._known.offer.blob):
            self.found = self._known
            return []
        return [Evaluate(self._tag, (OWN,), examples_max=self._config.examples)]

    def _on_measured(
        self, ctx: Context, author: PeerId, newest: RoundWeights, event: Evaluated
    ) -> list[Effect]:
        loss, error, claimed = event.losses[0], event.errors[0], newest.offer.loss
        known = self._known.offer.loss if self._known else math.inf
        if is_acceptable(loss, error, claimed, known, self._config.tolerance):
            offer = offer_of(newest.offer, loss)
            self._candidate, self.found = None, RoundWeights(newest.number, offer)
            return []
        return [*ctx.blame(author, describe_claim(claimed, loss), loss), *self._next(ctx)]
