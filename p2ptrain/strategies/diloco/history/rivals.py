"""Notices that the swarm is split: a member in reach leads another history, and goes on training it."""

from typing import NamedTuple

from p2ptrain.protocol.types import PeerId, Seconds, remember
from p2ptrain.strategies.diloco.messages import MEMBERS_MAX, Candidacy
from p2ptrain.strategies.diloco.state.member import Member

SPLIT_S: Seconds = 45.0
"""An election is over sooner, and a member that trains has reported its steps by then."""


class Sighting(NamedTuple):
    """When a member first campaigned outside the rounds here, and its steps then."""

    at: Seconds
    step: int


class Rivals:
    """Only those who follow nobody campaign, and each leader keeps announcing itself to all outsiders."""

    def __init__(self, member: Member) -> None:
        self._member = member
        self._ctx = member.ctx
        self._seen: dict[PeerId, Sighting] = {}

    def on_candidacy(self, peer: PeerId, candidacy: Candidacy) -> None:
        ctx = self._ctx
        is_at_work = candidacy.is_active if self._member.is_server(peer) else ctx.reports.of(peer)
        if is_at_work and candidacy.work and not candidacy.is_over and peer not in self._seen:
            remember(self._seen, peer, Sighting(ctx.now, ctx.step_of(peer)), MEMBERS_MAX)

    def find(self, company: list[PeerId]) -> list[PeerId]:
        """Return the leaders of other histories. `company` is known to share this member's."""
        ctx, member = self._ctx, self._member
        self._seen = {
            peer: one
            for peer, one in self._seen.items()
            if member.is_present(peer) and peer not in company and not ctx.has_finished(peer)
        }
        return [
            peer
            for peer, one in self._seen.items()
            if ctx.now - one.at > SPLIT_S and (member.is_server(peer) or ctx.step_of(peer) > one.step)
        ]
