"""A base class for strategies that end with `Finalisation`, and common types for their settings."""

from collections.abc import Mapping
from enum import StrEnum
from typing import Annotated, Generic, TypeVar

from msgspec import Meta

from p2ptrain.protocol.effects import Effect
from p2ptrain.protocol.types import Seconds
from p2ptrain.strategy.contract import Context, Event
from p2ptrain.strategy.finalisation import Finalisation
from p2ptrain.strategy.progress import Progress

PositiveInt = Annotated[int, Meta(ge=1)]
Positive = Annotated[float, Meta(gt=0.0)]
NonNegative = Annotated[float, Meta(ge=0.0)]
Share = Annotated[float, Meta(ge=0.0, le=1.0)]
PositiveShare = Annotated[float, Meta(gt=0.0, le=1.0)]

RESULT_CHOSEN = "best result chosen"
"""The cause of a strategy's last transition."""

P = TypeVar("P", bound=StrEnum)


class BaseStrategy(Generic[P]):
    """Holds a strategy's phase and progress, and ends its run. Subclasses add `start` and `handle`.

    `phases` maps (phase, cause) to the next phase. Finalisation runs in the one that `RESULT_CHOSEN` leaves.
    """

    def __init__(
        self, phases: Mapping[tuple[P, str], P], first: P, settle_s: Seconds, tolerance: float
    ) -> None:
        self._phases, self._phase = phases, first
        self._own = Progress()
        self._finalisation = Finalisation(settle_s, tolerance)

    def memory(self) -> bytes:
        return self._own.memory()

    def _advance(self, cause: str) -> None:
        self._phase = self._phases[self._phase, cause]

    def _settle(self, ctx: Context, event: Event) -> list[Effect]:
        """Pass an event to the finalisation. In any other phase, ignore it."""
        if (self._phase, RESULT_CHOSEN) not in self._phases:
            return []
        effects = self._finalisation.settle(ctx, event, self._own)
        if self._finalisation.is_over:
            self._advance(RESULT_CHOSEN)
        return effects
