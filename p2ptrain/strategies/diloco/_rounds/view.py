"""What evaluations and the choice of a result need of a protocol's rounds."""

from typing import Protocol

from p2ptrain.coordination.contract import Event
from p2ptrain.protocol.effects import Effect
from p2ptrain.strategies.diloco._messages import Record
from p2ptrain.strategies.diloco._state.member import Member


class RoundsView(Protocol):
    member: Member

    @property
    def record(self) -> Record | None:
        """The current round's record; None if the member is in no rounds."""

    @property
    def has_ended(self) -> bool:
        """Whether the shared weights are the result of the run."""

    @property
    def has_gone_on(self) -> bool:
        """Whether the member has trained for long since its last round."""

    def stop_if_over(self) -> bool:
        """Stop if the run has ended or nobody is left to end it with, and return whether it has stopped."""

    def handle(self, event: Event | None) -> list[Effect]:
        """Handle an event, if any, and return the effects since the last call."""
