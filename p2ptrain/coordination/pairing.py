"""Pairs members up for gossip: one partner per turn, chosen so that both pick each other.

With n members and L = ceil(log2 n), i meets members[i XOR 2^(turn mod L)] if n is a power of two, and L turns
of averaging reach the exact mean. Otherwise i meets members[(2^(turn mod L) - i) mod n]. Then 2 L turns leave
0.004 to 0.08 of the spread, against 0.007 to 0.17 with random offsets (measured, n from 3 to 100).
"""

from bisect import bisect_left
from collections.abc import Callable, Sequence

from p2ptrain.membership import report_gossip
from p2ptrain.protocol.types import PeerId

AHEAD_MAX = 64
"""Exchanges with faster peers are remembered this many turns ahead."""


def partner_of(members: Sequence[PeerId], me: PeerId, turn: int) -> PeerId | None:
    """Return this turn's partner among the sorted `members`; None if `me` is unpaired or not a member."""
    count = len(members)
    own = bisect_left(members, me)
    if own == count or members[own] != me:
        return None
    step = 1 << (turn % report_gossip.turns(count))
    other = (own ^ step if count & (count - 1) == 0 else step - own) % count
    return members[other] if other != own else None


class PairSchedule:
    """Counts turns and replaces unavailable partners.

    now: the current turn.
    due: the turns remaining, including this one.
    """

    def __init__(self) -> None:
        self.now = self.due = 0
        self._failures = 0
        self._met: dict[int, None] = {}

    def begin(self, turn: int, due: int) -> None:
        """Schedule `due` turns, starting at `turn`."""
        self.due = due
        self._go_to(turn)

    def end(self) -> None:
        """Complete the current turn."""
        self.due -= 1
        self._go_to(self.now + 1)

    def fail(self) -> int:
        """Record a failed exchange, and return the number of failures in this turn."""
        self._failures += 1
        return self._failures

    def meet(self, members: Sequence[PeerId], me: PeerId, peer: PeerId, turn: int) -> None:
        """Record an exchange that a faster partner started, so that this node can skip that turn."""
        if self.now <= turn < self.now + AHEAD_MAX and partner_of(members, me, turn) == peer:
            self._met[turn] = None

    def forget(self) -> None:
        """Forget the exchanges that partners started, because they are out of date."""
        self._met.clear()

    @property
    def is_met(self) -> bool:
        """Whether this turn's partner has already completed the exchange."""
        return self.now in self._met

    def is_free(self, members: Sequence[PeerId], me: PeerId) -> bool:
        """Return whether this node is unpaired in this turn."""
        return partner_of(members, me, self.now) is None

    def reaches(self, turn: int) -> bool:
        """Return whether `turn` is coming up, so that a peer already there may wait.

        Peers only wait for those behind them, which rules out deadlock.
        """
        return self.now < turn < self.now + self.due

    def partner(
        self, members: Sequence[PeerId], me: PeerId, usable: Callable[[PeerId], bool], patience: int
    ) -> PeerId | None:
        """Return this turn's partner, or a substitute after `patience` failures."""
        partner = partner_of(members, me, self.now)
        if partner is not None and self._failures <= patience and usable(partner):
            return partner
        other = report_gossip.expo(
            members, me, self.now + self._failures, lambda p: p != partner and usable(p)
        )
        return other if other is not None or partner is None or not usable(partner) else partner

    def _go_to(self, turn: int) -> None:
        self.now = turn
        self._failures = 0
        self._met = {met: None for met in self._met if met >= turn}
