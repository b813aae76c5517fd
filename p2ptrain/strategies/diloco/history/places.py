"""Decides who gets a place among a leader's followers.

Invariants:

1. A member has a place, or is told that there is none. It then downloads nothing and trains nothing.
2. A trusted member always gets one. The last untrusted member to have come makes room.
3. While a trusted server fetches its first weights, no untrusted newcomer gets one. Its rounds and its
   download would share the uplink on which everybody else depends.
4. Members that have failed their spot checks get none while they are alone with a server.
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
        self._held_since: Seconds = math.inf
        self._has_server_caught_up = False

    def admit(self, peer: PeerId, said: Ready) -> bool:
        """Return whether a member that reports to this one may follow it, and tell whoever may not."""
        member = self._member
        followers = self._leader.followers
        # A download that has begun is not broken off, or it would count as wasted.
        is_newcomer = said.is_trying and not (said.work or said.snapshot or member.rank(peer))
        if self._is_server_loading() and is_newcomer:
            self._held_since = min(self._held_since, member.ctx.now)
            if (held_s := member.ctx.now - self._held_since) < SERVER_FIRST_S:
                self.turn_away(peer, Wait(WaitFor.SERVER, min(1 + held_s / 10, ASK_AGAIN_S / 8)))
                return False
        if self._is_of_no_use(peer):
            self.turn_away(peer, Wait(WaitFor.JUDGE, ASK_AGAIN_S))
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

    def _is_of_no_use(self, peer: PeerId) -> bool:
        member = self._member
        if not (member.serves and member.standings.has_failed(peer)) or member.has_ended:
            return False
        return all(map(member.standings.has_failed, self._leader.followers.trainers()))

    def _is_server_loading(self) -> bool:
        """Return whether a trusted server has yet to catch up with this member for the first time."""
        member = self._member
        followers = self._leader.followers
        if member.rank(member.ctx.me) is not Rank.TRUSTED or self._has_server_caught_up:
            return False
        servers = [followers.said(one) for one in followers.servers() if member.rank(one)]
        last = member.history.tip.round
        self._has_server_caught_up = any(one.applied >= last - 1 and not one.is_trying for one in servers)
        return bool(servers) and not self._has_server_caught_up
