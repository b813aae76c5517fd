"""Lets the strategy drive the first protocol as it drives today's `Engine`. All differences are here."""

from p2ptrain._compat.rounds1.engine import Rounds
from p2ptrain.strategies.diloco._history.engine import Engine
from p2ptrain.strategies.diloco._rounds.gauges import RoundGauges
from p2ptrain.strategies.diloco._rounds.messages import Record


class FirstRounds(Rounds):
    GAUGES = RoundGauges
    MEMORY_FIELD = "rounds"

    is_overdue = False
    """Its runs have no date."""

    is_backed_up = False
    """Its servers keep the members' best weights, so those must stay recent."""

    def voices(self, record: Record) -> int:
        return len(record.members)

    def precedes_last_cycle(self, record: Record) -> bool:
        """Its result is compared with the best weights of all time."""
        return False

    def accept_end(self) -> None:
        """Its members stop only after their last step."""

    def count(self) -> None:
        """Its members count their steps by gossip."""

    def on_best(self) -> None:
        """Its weights carry no count of work."""


AnyRounds = Engine | FirstRounds
