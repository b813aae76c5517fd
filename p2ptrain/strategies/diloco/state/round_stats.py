"""What a member has seen of the latest rounds: their pace, their yield, and who was in them."""

import math
from collections.abc import Iterable
from dataclasses import dataclass, field

from p2ptrain.protocol.types import PeerId, Seconds, remember
from p2ptrain.strategies.diloco.messages import MEMBERS_MAX, Record

SMOOTHING = 0.1


@dataclass
class RoundStats:
    """None of it is stored.

    round_s: the time between rounds while this member led.
    effective_members: of the last mean before the last cycle; see `Record`.
    empty: the latest records in a row that had no mean.
    added_at: when its history last grew.
    together: when each member was last in a round of its history.
    worked_at: when a record last counted each member's work.
    """

    round_s: Seconds = 0.0
    effective_members: int = 1
    empty: int = 0
    added_at: Seconds = -math.inf
    together: dict[PeerId, Seconds] = field(default_factory=dict)
    worked_at: dict[PeerId, Seconds] = field(default_factory=dict)

    def expect(self, round_s: Seconds) -> None:
        """Begin with this time between rounds, unless one is known."""
        self.round_s = self.round_s or round_s

    def on_round(self, apart_s: Seconds) -> None:
        # One long break must not pass for the usual length of a round.
        self.round_s += SMOOTHING * (min(apart_s, 4 * self.round_s) - self.round_s)

    def on_record(self, record: Record, *, expects_work: bool) -> None:
        self.empty = self.empty + 1 if expects_work and not record.means else 0
        if record.means and not record.final:
            self.effective_members = record.effective_members

    def forget_empty(self) -> None:
        self.empty = 0

    def on_added(self, now: Seconds, members: Iterable[PeerId]) -> None:
        self.added_at = now
        for peer in members:
            remember(self.together, peer, now, 2 * MEMBERS_MAX)

    def on_counted(self, now: Seconds, workers: Iterable[PeerId]) -> None:
        for peer in workers:
            remember(self.worked_at, peer, now, 2 * MEMBERS_MAX)
