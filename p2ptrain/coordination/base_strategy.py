"""An optional base class for strategies that end with a `Finalisation`."""

from collections.abc import Mapping
from enum import StrEnum

from p2ptrain.coordination.contract import Context, Event
from p2ptrain.coordination.finalisation import Finalisation
from p2ptrain.coordination.progress import Progress
from p2ptrain.protocol.effects import Effect
from p2ptrain.protocol.types import Seconds

STEPS_DONE, RESULT_CHOSEN = "local steps done", "best result chosen"
"""The causes of the transitions into the finalisation and out of it."""


class BaseStrategy[P: StrEnum]:
    """Holds a strategy's phase and progress, and ends its run. Subclasses add `start` and `handle`.

    `phases` maps (phase, cause) to the next phase. Finalisation runs in the one that `RESULT_CHOSEN` leaves.
    For `shares_weights`, see `Finalisation`.
    """

    shares_weights = False

    def __init__(
        self, phases: Mapping[tuple[P, str], P], first: P, settle_s: Seconds, tolerance: float
    ) -> None:
        self._phases, self._phase = phases, first
        self._own = Progress()
        self._finalisation = Finalisation(settle_s, tolerance, shares_weights=self.shares_weights)

    def memory(self) -> bytes:
        return self._own.memory()

    def _advance(self, cause: str) -> None:
        self._phase = self._phases[self._phase, cause]

    def _end_training(self) -> list[Effect]:
        """Enter the finalisation, which starts by evaluating the local weights."""
        self._advance(STEPS_DONE)
        return self._own.evaluate("last")

    def _settle(self, ctx: Context, event: Event) -> list[Effect]:
        """Pass an event to the finalisation. In any other phase, ignore it."""
        if (self._phase, RESULT_CHOSEN) not in self._phases:
            return []
        effects = self._finalisation.settle(ctx, event, self._own)
        if self._finalisation.is_over:
            self._advance(RESULT_CHOSEN)
        return effects
