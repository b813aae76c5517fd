"""Lets the strategy drive the first protocol as it drives today's `Engine`. All differences are here."""

from typing import cast

from p2ptrain._compat.rounds1.engine import Rounds
from p2ptrain.protocol.inputs import TrainerReady
from p2ptrain.strategies.diloco._gauges import Gauges
from p2ptrain.strategies.diloco._history.engine import Engine
from p2ptrain.strategies.diloco._messages import Record
from p2ptrain.strategies.diloco._rounds.schedule import UNLIKE_MAX
from p2ptrain.strategies.diloco._state.member import Member


class FirstGauges(Gauges):
    """A fast member's batch grows, and the plan's critical batch is not used."""

    def __init__(self, member: Member, ready: TrainerReady, *, scales_batch: bool) -> None:
        super().__init__(member, ready, scales_batch=scales_batch)
        self._batch_factor_max = UNLIKE_MAX
        self._critical_tokens = 0


class FirstRounds(Rounds):
    MEMORY_FIELD = "rounds"

    is_overdue = False
    """Its runs have no date."""

    is_backed_up = False
    """Its servers keep the members' best weights, so those must stay recent."""

    def effective_members(self, record: Record) -> int:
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

    def as_engine(self) -> Engine:
        """It has all that the strategy's evaluations and its result ask of an engine."""
        return cast("Engine", self)
