"""Downloads a peer's weights and evaluates them here, since their loss is only a claim."""

from collections.abc import Callable

from p2ptrain.coordination.contract import Context, Event
from p2ptrain.protocol.effects import Effect, Evaluate
from p2ptrain.protocol.inputs import Evaluated, Fetched, FetchFailed, LearnFailed
from p2ptrain.protocol.messages import Offer
from p2ptrain.protocol.types import PeerId

Evaluation = Evaluate | Callable[[], list[Effect]]
"""What to do once the weights are here. A function's last effect is the `Evaluate`."""

Decide = Callable[[Evaluated | None], list[Effect]]
"""Adopts the weights or blames their author. It gets None if they could not be downloaded or evaluated."""


class OfferCheck:
    """Checks one offer at a time. A new check replaces the last.

    author, offer: of the check in progress, if any.
    has_arrived: whether the weights of the last check were downloaded.
    """

    def __init__(self) -> None:
        self.has_arrived = False
        self.cancel()

    @property
    def is_busy(self) -> bool:
        return self.offer is not None

    def cancel(self) -> None:
        self.author: PeerId | None = None
        self.offer: Offer | None = None

    def begin(
        self, ctx: Context, author: PeerId, offer: Offer, evaluation: Evaluation, decide: Decide
    ) -> list[Effect]:
        self.author, self.offer, self.has_arrived = author, offer, False
        self._evaluation, self._decide = evaluation, decide
        return [ctx.fetch(author, offer)]

    def begin_held(self, offer: Offer, evaluation: Evaluation, decide: Decide) -> list[Effect]:
        """Check weights that are here already."""
        self.offer, self._evaluation, self._decide = offer, evaluation, decide
        return self._evaluate()

    def handle(self, event: Event) -> list[Effect] | None:
        """Return None if the event is not about this check."""
        if self.offer is None:
            return None
        match event, self.has_arrived:
            case Fetched(blob=self.offer.blob), False:
                return self._evaluate()
            case Evaluated(tag=tag, losses=(_, *_)), True if tag == self._tag:
                return self._end(event)
            case LearnFailed(tag=tag), True if tag == self._tag:
                return self._end(None)
            case FetchFailed(blob=self.offer.blob), False:
                return self._end(None)
        return None

    def _evaluate(self) -> list[Effect]:
        effects: list[Effect] = self._evaluation() if callable(self._evaluation) else [self._evaluation]
        assert isinstance(effects[-1], Evaluate)
        self._tag, self.has_arrived = effects[-1].tag, True
        return effects

    def _end(self, event: Evaluated | None) -> list[Effect]:
        self.cancel()
        return self._decide(event)
