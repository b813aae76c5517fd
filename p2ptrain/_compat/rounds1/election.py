"""Decides whom a member follows.

A member that follows nobody leads, at first only itself. Two leaders compare their work, and the one with
less *tries* the other: it asks for the records that continue its own, or else tests a snapshot. That one
rule starts a swarm, admits a newcomer, replaces a lost leader and heals a partition.
"""

from collections.abc import Callable

from p2ptrain._compat.rounds1.messages import FirstBid
from p2ptrain.protocol import limits
from p2ptrain.protocol.rate_limit import backoff
from p2ptrain.protocol.types import PeerId, Seconds, remember
from p2ptrain.strategies.diloco._messages import MEMBERS_MAX, Redirect
from p2ptrain.strategies.diloco._state.member import Member

BIDS, BID_AGAIN_S = 6, 1.0

SHUN_FIRST_S, SHUN_MAX_S = 10.0, 3600.0
"""How long a leader that failed a member is not tried again."""


class Election:
    """One member's choice.

    leader: this member itself, unless it follows another.
    candidate: a leader with more work, which this member is trying.
    heard: when either last showed progress.
    newest: the latest round that either has named. Records from long before it are only replayed.

    Args:
        unsent: returns the work that counts for this member beyond its history.
        on_candidate: called when there is a new one.
    """

    def __init__(self, member: Member, unsent: Callable[[], int], on_candidate: Callable[[], None]) -> None:
        self._member, self._ctx, self._out = member, member.ctx, member.out
        self._unsent, self._on_candidate = unsent, on_candidate
        self.leader, self.heard = member.ctx.me, member.ctx.now
        self.candidate: PeerId | None = None
        self.newest = 0
        self._bid_at: dict[PeerId, Seconds] = {}
        self._seniors: tuple[PeerId, ...] = ()
        self._shunned: dict[PeerId, tuple[int, Seconds]] = {}

    @property
    def leads(self) -> bool:
        return self.leader == self._ctx.me

    @property
    def other(self) -> PeerId | None:
        """The member that this one follows or tries."""
        return self.candidate if self.leads else self.leader

    def accepts(self, peer: PeerId) -> bool:
        return self._ctx.is_trusted_partner(peer) and not self._is_shunned(peer)

    def _is_shunned(self, peer: PeerId) -> bool:
        return self._ctx.now < self._shunned.get(peer, (0, 0.0))[1]

    def follow(self, peer: PeerId) -> None:
        self.leader, self.candidate, self.heard = peer, None, self._ctx.now

    def leave(self, *, shuns: bool = False) -> None:
        """Stop following or trying another member."""
        if shuns and (other := self.other):
            count = self._shunned.get(other, (0, 0.0))[0]
            until = self._ctx.now + backoff(count, SHUN_FIRST_S, SHUN_MAX_S)
            remember(self._shunned, other, (count + 1, until), limits.PEERS_MAX)
        self.leader, self.candidate, self.newest = self._ctx.me, None, 0

    def on_members(self, members: tuple[PeerId, ...]) -> None:
        self._seniors = members if len(members) > 1 else self._seniors

    def send_bids(self, followers: list[PeerId], *, is_active: bool) -> None:
        """Bid to a random outsider. Before a first round, bid to many, so that no two histories begin."""
        ctx = self._ctx
        outsiders = [peer for peer in ctx.active_partners() if peer not in followers and self.accepts(peer)]
        if outsiders:
            obvious = [*(peer for peer in self._seniors if peer in outsiders), outsiders[0]]
            drawn = ctx.rng.sample(outsiders, 1 if is_active else min(BIDS, len(outsiders)))
            for peer in dict.fromkeys([*([] if is_active else obvious[:2]), *drawn]):
                self.bid_to(peer)

    def on_bid(self, sender: PeerId, bid: FirstBid, *, is_active: bool) -> None:
        other, own = self.other, self._bid(is_reply=True)
        if other is not None and not is_active:
            if not bid.is_reply and sender != other:
                self._out.send(sender, Redirect(other))
        elif _strength(bid, sender) > _strength(own, self._ctx.me):
            if other is None and self.accepts(sender):
                self.candidate, self.heard, self.newest = sender, self._ctx.now, bid.round
                self._on_candidate()
        elif not bid.is_reply:
            self._out.send(sender, own)

    def on_redirect(self, message: Redirect) -> None:
        """Bid even to a leader that seems to be away: after a partition, its next dial can be minutes off."""
        ctx, leader = self._ctx, message.leader
        if self.other is None and leader != ctx.me and ctx.trusts(leader) and not self._is_shunned(leader):
            self.bid_to(leader)

    def bid_to(self, peer: PeerId) -> None:
        if (
            self._ctx.now - self._bid_at.get(peer, -BID_AGAIN_S) >= BID_AGAIN_S
        ):  # many may name the same leader
            remember(self._bid_at, peer, self._ctx.now, MEMBERS_MAX)
            self._out.send(peer, self._bid(is_reply=False))

    def _bid(self, *, is_reply: bool) -> FirstBid:
        me, tip = self._ctx.me, self._member.history.tip
        rank = self._seniors.index(me) if me in self._seniors else MEMBERS_MAX
        return FirstBid(min(tip.work + self._unsent(), 2**53), tip.round, rank, is_reply)


def _strength(bid: FirstBid, peer: PeerId) -> tuple[int, int, int, int]:
    return bid.work, bid.round, -bid.rank, -int.from_bytes(peer)
