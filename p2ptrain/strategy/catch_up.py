"""Taking another's weights over whole, if they are better here: coming late, or lost.

A newcomer looks at the weights of the peer who is furthest, and at a few others' if these do not come or are
no better: how far one is, is a claim. Who cannot mix with a partner looks at
the partner's: after a lie was let in early, nobody's weights mix with the own any more.
"""

from p2ptrain.protocol.effects import Adopt, Effect, Evaluate, Note, OptimizerState
from p2ptrain.protocol.inputs import Evaluated, Fetched, FetchFailed, LearnFailed
from p2ptrain.protocol.messages import Offer
from p2ptrain.protocol.types import OWN, BlobId, PeerId
from p2ptrain.strategy.contract import Context, Event

TAG = "join"

AHEAD_ROUNDS = 4
"""A newcomer takes the weights of a peer that is so many rounds ahead (guess)."""

TRIES = 3
"""A guess."""


class CatchUp:
    """Whether this peer may still take another's weights over, and which it is looking at.

    age: steps behind those, as their author says.
    """

    __slots__ = ("_offer", "_tried", "age", "may_join")

    def __init__(self) -> None:
        self.may_join = False
        self.age = 0
        self._offer: Offer | None = None
        self._tried: dict[BlobId, PeerId] = {}

    def look(self, ctx: Context, ahead_step: int) -> list[Effect]:
        """Fetch the weights of who is furthest, if anybody is beyond that step; of another one each time."""
        if not self.may_join or self._offer is not None or len(self._tried) == TRIES:
            return []
        authors = self._tried.values()
        ahead = [
            (report.sender not in authors, report.message.step, report.sender, offer)
            for entry in ctx.ledger.entries()
            if (report := entry.report).message.step >= ahead_step
            and report.sender != ctx.me
            and (offer := report.message.offer) is not None
            and offer.blob not in self._tried
            and ctx.trusts(report.sender)
        ]
        if not ahead:
            return []
        _, self.age, author, self._offer = max(ahead, key=lambda found: found[:3])
        self._tried[self._offer.blob] = author
        return [ctx.fetch(author, self._offer)]

    def handle(self, event: Event, examples_max: int, *, may_adopt: bool) -> list[Effect] | None:
        """Answer what belongs to catching up; None for all else."""
        offer = self._offer
        match event:
            case Fetched(blob=blob) if offer is not None and offer.blob == blob:
                return self.measure(offer, examples_max, self.age)
            case Evaluated() if event.tag == TAG and may_adopt:
                return self.decide(event)
            case Evaluated() | LearnFailed() if event.tag == TAG:
                self._offer = None
            case FetchFailed(blob=blob) if offer is not None and offer.blob == blob:
                self._offer = None
            case _:
                return None
        return []

    def measure(self, offer: Offer, examples_max: int, age: int = 0) -> list[Effect]:
        """They are here: compare them with the own, unless others are looked at: answers name nobody."""
        if self._offer not in (None, offer):
            return []
        self._offer, self.age = offer, age
        return [Evaluate(TAG, (OWN, offer.blob), examples_max=examples_max)]

    def decide(self, event: Evaluated) -> list[Effect]:
        """Take them over if they are better here."""
        offer, self._offer = self._offer, None
        if offer is None or not event.losses[1] < event.losses[0]:
            return []
        self.may_join = False
        note = Note("caught_up", {"loss": event.losses[1], "before": event.losses[0]})
        return [note, Adopt(TAG, offer.blob, OptimizerState.RESET)]
