import math
from collections.abc import Sequence
from statistics import median

from p2ptrain.protocol.effects import Accuse, Effect, Evaluate
from p2ptrain.protocol.errors import Offence
from p2ptrain.protocol.inputs import Evaluated, Fetched, FetchFailed, LearnFailed
from p2ptrain.protocol.messages import Offer
from p2ptrain.protocol.types import OWN, BlobId, PeerId
from p2ptrain.strategies.allreduce.messages import RING_MAX, Shown
from p2ptrain.strategy.bookkeeping import Tags, finite_or_inf, remember
from p2ptrain.strategy.contract import Context, Event
from p2ptrain.strategy.download_queue import DownloadQueue

LIE_FACTOR = 2.0
"""A contribution is a lie if its loss exceeds this multiple of both the local and the median loss. Honest
peers with different data may be worse than this node, but then they resemble each other (guess)."""


class Inspection:
    """Evaluates each contribution to a bad mean on `examples` validation examples, to find the liars."""

    def __init__(self, examples: int) -> None:
        self._examples = examples
        self._downloads: DownloadQueue[None] = DownloadQueue()
        self._measuring: dict[str, PeerId] = {}
        self._losses: dict[PeerId, float] = {}
        self._own, self._noise = math.inf, 0.0
        self._tag = Tags()
        self._announced: dict[PeerId, Shown] = {}

    @property
    def is_over(self) -> bool:
        return self._downloads.is_empty and not self._measuring

    def hear(self, author: PeerId, shown: Shown) -> None:
        """Record a contribution announced by its own author."""
        remember(self._announced, author, shown, RING_MAX)

    def is_confirmed(self, author: PeerId, shown: Shown) -> bool:
        """Return whether the author confirmed a contribution. The coordinator could make one up."""
        return self._announced.get(author) == shown

    def begin(self, ctx: Context, shown: Sequence[tuple[PeerId, Offer]]) -> list[Effect]:
        """Start a new inspection, discarding the previous one."""
        self._downloads.clear()
        self._measuring.clear()
        self._losses.clear()
        effects: list[Effect] = []
        for author, offer in shown:
            if author != ctx.me and ctx.trusts(author):
                effects += self._downloads.add(ctx, author, offer, None)
        return effects

    def handle(self, ctx: Context, event: Event) -> list[Effect] | None:
        """Handle an inspection event; return None for any other event."""
        match event:
            case Fetched(blob=blob) if download := self._downloads.take(blob):
                return [*self._measure(download.author, blob), *self._downloads.go_on(ctx)]
            case FetchFailed(blob=blob) if self._downloads.take(blob):
                return [*self._downloads.go_on(ctx), *self._judge()]
            case Evaluated() if event.tag in self._measuring:
                author = self._measuring.pop(event.tag)
                self._own, self._losses[author] = event.losses[0], event.losses[1]
                self._noise = event.errors[0] if math.isfinite(event.errors[0]) else 0.0
                return self._judge()
            case LearnFailed() if event.tag in self._measuring:
                del self._measuring[event.tag]
                return self._judge()
            case _:
                return None

    def _measure(self, author: PeerId, blob: BlobId) -> list[Effect]:
        self._tag.advance()
        tag = self._tag("inspect")
        self._measuring[tag] = author
        return [Evaluate(tag, (OWN, blob), examples_max=self._examples)]

    def _judge(self) -> list[Effect]:
        """Accuse the outliers once all contributions are evaluated."""
        if not self.is_over or not math.isfinite(self._own):
            return []
        losses = finite_or_inf(self._losses.values())
        usual = max(self._own, median([self._own, *losses]))
        accused: list[Effect] = []
        for author, loss in self._losses.items():
            if not loss <= LIE_FACTOR * abs(usual) + 3 * self._noise:
                detail = f"contributed weights with loss {loss:.4g}; the typical loss is {usual:.4g}"
                accused.append(Accuse(author, Offence.FALSE_CLAIM, detail))
        self._losses.clear()
        return accused
