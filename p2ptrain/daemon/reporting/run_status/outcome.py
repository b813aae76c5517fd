"""Decides whether the run has ended, and whose word says how.

A member that has finished and tested its result offers an `Outcome`, and a server takes one of the offers.

Invariants:

1. An outcome outlasts restarts and absences. Only another goal or stage, a rollback, its author's removal, or
   new training by a member that has a say ends it.
2. Whoever joins after a server has taken one has no say, unless the founder trusts that member.
3. Visitors cannot end a run that the server sees going on, and their score is the median of the most senior.
"""

from collections.abc import Callable
from typing import NamedTuple

from msgspec.structs import replace

from p2ptrain.control.overview import Outcome
from p2ptrain.daemon.reporting.run_status import curve
from p2ptrain.protocol.types import PeerId, peer_from_text

TRUSTED, INVITED, VISITOR = range(3)


class Rank(NamedTuple):
    """How much a member's word counts. The lowest counts most."""

    trust: int
    slot: int


class Offers:
    """The outcome that holds on this computer, and the offers from which a server has chosen it."""

    def __init__(self, rank: Callable[[PeerId], Rank], saved: Outcome | None) -> None:
        self._rank = rank
        self._offers: dict[PeerId, Outcome] = {}
        self._steps: dict[PeerId, int] = {}
        self.current: Outcome | None = None
        self.adopt(saved)

    def adopt(self, outcome: Outcome | None) -> None:
        """Take a trusted member's word, or this member's own, in place of all offers."""
        if outcome != self.current:
            self.current = outcome
            self._offers = {peer_from_text(outcome.author): outcome} if outcome else {}
            self._steps = {}

    def hear(self, offer: Outcome, *, is_over: bool, last_slot: int) -> None:
        """Weigh an offer. `is_over` says whether the run has ended as far as this computer can see."""
        author, before = peer_from_text(offer.author), self.current
        rank = self._rank(author)
        if rank.trust != TRUSTED and not (rank.slot <= before.last_slot if before else is_over):
            return
        self._offers[author] = offer
        ranked = sorted(self._offers, key=self._rank)[: curve.WITNESSES_MAX]
        self._offers = {peer: self._offers[peer] for peer in ranked}
        offers = list(self._offers.values())
        chosen = offers[0]
        if self._rank(ranked[0]).trust == VISITOR:
            loss = curve.agreed([one.score.loss for one in offers])
            chosen = next(one for one in offers if one.score.loss == loss)
        self.current = replace(chosen, last_slot=before.last_slot if before else last_slot)

    def observe(self, training: dict[PeerId, int], *, is_checked: bool) -> None:
        """Take the steps of the members that train. With `is_checked`, the history itself has ended."""
        if (outcome := self.current) is None:
            return
        author = peer_from_text(outcome.author)
        first = self._rank(author)
        for peer, step in training.items():
            # A member that starts again reports for a moment that it trains, but takes no step.
            if self._steps.setdefault(peer, step) == step or (peer == author and step == outcome.step):
                continue
            rank = self._rank(peer)
            doubts_visitor = first.trust == VISITOR and rank.slot <= outcome.last_slot
            if peer == author or (not is_checked and (rank < first or doubts_visitor)):
                return self.adopt(None)
