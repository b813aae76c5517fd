"""A leader's list of a round's members: whose updates count, and in which order the others are checked."""

from itertools import cycle
from typing import NamedTuple

from p2ptrain.protocol.types import PeerId
from p2ptrain.strategies.diloco.history.ending import Members
from p2ptrain.strategies.diloco.messages import TRIALS_PER_SLICE, bits_of
from p2ptrain.strategies.diloco.state.member import Member
from p2ptrain.strategies.diloco.state.standings import WAIT_CYCLES


class Seats(NamedTuple):
    """See `Record`.

    said: what each member has said of itself. The words of others stand in for those that are waiting, which
        so change no median.
    """

    said: Members
    waiting: list[PeerId]
    unproven: list[PeerId]
    failing: list[PeerId]

    def bits(self, peers: list[PeerId]) -> bytes:
        named = dict.fromkeys(peers)
        return bits_of([at for at, peer in enumerate(self.said) if peer in named])


class Seating:
    def __init__(self, member: Member) -> None:
        self._member = member
        self._tried: dict[PeerId, int] = {}

    def of(self, members: Members) -> Seats:
        """Seat the next round. Whoever was on trial for long goes to the back, or it could block the rest."""
        member = self._member
        standings = member.standings
        waiting = standings.waiting(members)
        self._tried = {peer: self._tried.get(peer, 0) for peer in waiting}
        waiting.sort(key=lambda peer: self._tried[peer] // (WAIT_CYCLES * member.fragments))
        weighed = {peer: said for peer, said in members.items() if peer not in self._tried}
        for peer in waiting[: TRIALS_PER_SLICE * len(weighed)]:
            self._tried[peer] += 1
        unproven = [peer for peer in members if not standings.has(peer)]
        stand_ins = dict(zip(waiting, cycle(weighed.values()), strict=False))
        return Seats(weighed | stand_ins, waiting, unproven, list(filter(standings.has_failed, members)))
