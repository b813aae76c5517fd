"""Offers that could not be used: which are left alone, and for how long.

Weights that others sent the names of, fetched a few at a time, each tried again before it is given up.
"""

import math
from typing import Generic, TypeVar

from msgspec import Struct

from p2ptrain.protocol import limits
from p2ptrain.protocol.effects import Effect
from p2ptrain.protocol.messages import Offer
from p2ptrain.protocol.types import BlobId, PeerId, Seconds
from p2ptrain.strategy.contract import Context

TRIES = 3
WAITING_MAX = 256
"""Names that wait; more are forgotten, the oldest first (guess)."""

OF_ONE_MAX = 16
"""Of them so many of one author: else one peer could have those of all others forgotten (guess)."""

T = TypeVar("T")


class Wanted(Struct, Generic[T]):
    """Weights to be fetched: from whom, and what for."""

    author: PeerId
    offer: Offer
    what: T
    failures: int = 0


class DownloadQueue(Generic[T]):
    """A queue of one strategy; `what` tells its owner what a blob is for.

    Args:
        at_once: fetches under way at the same time; the node allows `limits.FETCHES_MAX` in all.
    """

    __slots__ = ("_at_once", "_coming", "_waiting")

    def __init__(self, at_once: int = limits.FETCHES_MAX) -> None:
        self._at_once = at_once
        self._waiting: list[Wanted[T]] = []
        self._coming: dict[BlobId, Wanted[T]] = {}

    @property
    def is_empty(self) -> bool:
        """Whether nothing is awaited."""
        return not self._waiting and not self._coming

    def wants(self, blob: BlobId) -> bool:
        """Say whether these weights are still awaited: those of who lost its trust are not."""
        return blob in self._coming or any(wanted.offer.blob == blob for wanted in self._waiting)

    def add(self, ctx: Context, author: PeerId, offer: Offer, what: T) -> list[Effect]:
        """Want some weights; the same ones are wanted once."""
        if offer.blob in self._coming or any(wanted.offer.blob == offer.blob for wanted in self._waiting):
            return []
        of_one = [wanted for wanted in self._waiting if wanted.author == author]
        if len(of_one) >= OF_ONE_MAX:
            self._waiting.remove(of_one[0])
        self._waiting = [*self._waiting[1 - WAITING_MAX :], Wanted(author, offer, what)]
        return self.go_on(ctx)

    def go_on(self, ctx: Context) -> list[Effect]:
        """Fetch what is next, if there is room: from others before a second one of an author.

        What comes from who is not trusted any more is forgotten.
        """
        effects: list[Effect] = []
        while self._waiting and len(self._coming) < self._at_once:
            busy = [wanted.author for wanted in self._coming.values()]
            free = (at for at, wanted in enumerate(self._waiting) if wanted.author not in busy)
            wanted = self._waiting.pop(next(free, 0))
            if ctx.trusts(wanted.author):
                self._coming[wanted.offer.blob] = wanted
                effects.append(ctx.fetch(wanted.author, wanted.offer))
        return effects

    def take(self, blob: BlobId) -> Wanted[T] | None:
        """They are here: return what they are for; None if nobody here asked. Then `go_on`."""
        return self._coming.pop(blob, None)

    def fail(self, ctx: Context, blob: BlobId) -> Wanted[T] | None:
        """They did not come: return them if they are given up, else they wait for a later `go_on`.

        Call that from a timer, not at once: if there was no room to fetch, there is none yet.
        """
        wanted = self._coming.pop(blob, None)
        if wanted is None:
            return None
        wanted.failures += 1
        if wanted.failures >= TRIES or not ctx.trusts(wanted.author):
            return wanted
        self._waiting.append(wanted)
        return None

    def clear(self) -> None:
        """Want nothing any more; what is on its way means nothing when it comes."""
        self._waiting.clear()
        self._coming.clear()


RETRY_FIRST_S = 0.5
RETRY_DOUBLINGS_MAX = 4
"""Weights that could not be fetched are tried again after 0.5, 1, 2 ... 8 s (guess)."""

TRIED_MAX = 64
"""Offers that failed are remembered up to that number, the oldest forgotten first."""


class OfferBackoff:
    """What one node tried in vain."""

    __slots__ = ("_tries",)

    def __init__(self) -> None:
        self._tries: dict[BlobId, tuple[int, Seconds]] = {}

    def __len__(self) -> int:
        return len(self._tries)

    def may_try(self, blob: BlobId, now: Seconds) -> bool:
        """Say whether an offer is not to be left alone now."""
        return now >= self._tries.get(blob, (0, 0.0))[1]

    def on_lost(self, blob: BlobId, now: Seconds) -> Seconds:
        """It did not come: leave it alone for twice as long as the last time; return how long."""
        wait_s = RETRY_FIRST_S * 2.0 ** min(self._tries.get(blob, (0, 0.0))[0], RETRY_DOUBLINGS_MAX)
        self._leave(blob, now + wait_s)
        return wait_s

    def on_lie(self, blob: BlobId) -> None:
        """It is not what was claimed: leave it alone for ever."""
        self._leave(blob, math.inf)

    def _leave(self, blob: BlobId, until: Seconds) -> None:
        tries = self._tries.pop(blob, (0, 0.0))[0]
        self._tries[blob] = (tries + 1, until)
        if len(self._tries) > TRIED_MAX:
            del self._tries[next(iter(self._tries))]
