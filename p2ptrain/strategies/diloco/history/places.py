"""Decides who gets a place among a leader's followers.

Invariants:

1. A member has a place, or is told that there is none. It then downloads nothing and trains nothing.
2. A trusted member always gets one. The last untrusted member to have come makes room.
3. While a trusted server fetches its first weights, no untrusted newcomer gets one. Its rounds and its
   download would share the uplink on which everybody else depends.
"""

import math

from p2ptrain.protocol.types import PeerId, Seconds
from p2ptrain.strategies.diloco.history.leader import Leader
from p2ptrain.strategies.diloco.messages import MEMBERS_MAX, Ready, Wait, WaitFor
from p2ptrain.strategies.diloco.state.member import Member, Rank

ASK_AGAIN_S: Seconds = 120.0
"""In a full swarm whose members stay for four hours, a place is free about every minute."""

SERVER_FIRST_S: Seconds = 1800.0
"""A server that takes longer may never have the weights."""


class Places:
    def __init__(self, member: Member, leader: Leader) -> None:
        self._member = member
        self._leader = leader
        self._server_came_at: Seconds = math.inf

    def admit(self, peer: PeerId, said: Ready) -> bool:
        """Return whether a member that reports to this one may follow it, and tell whoever may not."""
        member = self._member
        followers = self._leader.followers
        loaded_s = self._server_loads_s()
        # A download that has begun is not broken off, or it would count as wasted.
        if loaded_s is not None and said.is_trying and not (said.work or said.snapshot or member.rank(peer)):
            self.turn_away(peer, Wait(WaitFor.SERVER, min(1 + loaded_s / 10, ASK_AGAIN_S / 8)))
            return False
        if peer in followers or member.is_server(peer) or member.has_ended:
            return True
        holders = followers.trainers()
        if len(holders) + (not member.serves) < MEMBERS_MAX:
            return True
        untrusted = [one for one in holders if not member.rank(one)]
        turned_away = untrusted[-1] if untrusted and member.rank(peer) else peer
        self.turn_away(turned_away, Wait(WaitFor.PLACE, ASK_AGAIN_S * member.ctx.rng.uniform(0.5, 1.5)))
        return turned_away != peer

    def turn_away(self, peer: PeerId, message: Wait) -> None:
        self._leader.collector.on_left(peer)
        self._member.out.send(peer, message)

    def _server_loads_s(self) -> Seconds | None:
        """Return how long a trusted server has been catching up with this member; None once it has."""
        member = self._member
        followers = self._leader.followers
        if member.rank(member.ctx.me) is not Rank.TRUSTED or self._server_came_at == -math.inf:
            return None
        servers = [followers.said(one) for one in followers.servers() if member.rank(one)]
        has_caught_up = any(
            one.applied >= member.history.tip.round - 1 and not one.is_trying for one in servers
        )
        if has_caught_up:  # it may lag again, and is a source all the same
            self._server_came_at = -math.inf
        if not servers:
            return None
        self._server_came_at = min(self._server_came_at, member.ctx.now)
        loaded_s = member.ctx.now - self._server_came_at
        return loaded_s if loaded_s < SERVER_FIRST_S else None
