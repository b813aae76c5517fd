"""What a leader knows of the members that follow it: who can take part, and who deserves a slice."""

import math
from collections.abc import Collection
from dataclasses import dataclass

from p2ptrain.protocol.types import PeerId, Seconds
from p2ptrain.strategies.diloco._rounds import schedule
from p2ptrain.strategies.diloco._rounds.member import Member
from p2ptrain.strategies.diloco._rounds.messages import MEMBERS_MAX, Ready, Slice

FOLLOWERS_MAX = MEMBERS_MAX + 32
"""Those beyond the members of a round are catching up, or waiting for a place."""

SILENT_ROUNDS = 5
SILENT_S = 30.0
"""A follower is left out after it has missed this many records, and forgotten if also silent this long."""

SLICE_VALUES_MIN = 2

MISSES_MAX = 8.0
FORGIVEN = 0.125
"""Each mean that an aggregator misses halves its slice. Each round gives back this much of a miss."""

SHARE_MIN = 0.3
"""A smaller slice is not worth the risk of waiting for it."""


@dataclass
class Follower:
    """is_linked: whether its last record is part of the leader's history."""

    ready: Ready
    heard: Seconds
    is_linked: bool


class Followers:
    def __init__(self, member: Member) -> None:
        self._member = member
        self._ctx = member.ctx
        self._known: dict[PeerId, Follower] = {}
        self._misses: dict[PeerId, float] = {}

    def on_ready(self, peer: PeerId, ready: Ready, *, is_linked: bool) -> bool:
        """Record a follower's state. Return False if there is no room for it."""
        if peer not in self._known and len(self.audience()) >= FOLLOWERS_MAX:
            return False
        self._known[peer] = Follower(ready, self._ctx.now, is_linked)
        return True

    def forget(self, peer: PeerId) -> None:
        self._known.pop(peer, None)

    def ready(self, peer: PeerId) -> Ready | None:
        follower = self._known.get(peer)
        return follower.ready if follower else None

    def audience(self) -> list[PeerId]:
        """Return the followers that get new records."""
        for peer, follower in list(self._known.items()):
            is_silent = self._ctx.now - follower.heard > SILENT_S and not self._keeps_up(follower)
            if is_silent or not self._is_present(peer):
                del self._known[peer]
        return list(self._known)

    def _is_present(self, peer: PeerId) -> bool:
        return self._ctx.can_take_part(peer)

    def roster(self) -> list[PeerId]:
        """Return the members of the next round: the leader, those of the last round, and then newcomers."""
        able = {peer: None for peer in self.audience() if self._keeps_up(self._known[peer])}
        latest = self._member.history.latest
        seniors = [peer for peer in latest.members if peer in able] if latest else []
        return list(dict.fromkeys([self._ctx.me, *seniors, *able]))[:MEMBERS_MAX]

    @property
    def furthest(self) -> float:
        """The last round that any follower has applied; inf if there is none."""
        known = (self._known[peer] for peer in self.audience())
        return max((one.ready.applied for one in known if one.is_linked), default=math.inf)

    def _keeps_up(self, follower: Follower) -> bool:
        member = self._member
        ready = follower.ready
        tip = member.history.tip.round
        has_applied = ready.applied >= tip - SILENT_ROUNDS - member.fragments // 2
        return follower.is_linked and ready.round >= tip - SILENT_ROUNDS and has_applied

    def slices(self, rates: dict[PeerId, float]) -> tuple[Slice, ...]:
        """Divide a fragment among members with these rates, by their lines and by how reliable they were."""
        member = self._member
        weights = {}
        for peer, share in schedule.shares(rates).items():
            trust = 0.5 ** self._misses.get(peer, 0.0)
            weights[peer] = share * trust if min(trust, share * trust) >= SHARE_MIN else 0.0
        most = member.parameters // member.fragments // SLICE_VALUES_MIN
        weights = weights if any(weights.values()) else {self._ctx.me: 1.0}
        return schedule.cut_slices(weights, most, self._ctx.rng)

    def judge(self, slices: Collection[Slice], delivered: Collection[Slice]) -> None:
        """Count the means that were missed, unless all were: then the members had nothing to send."""
        self._misses = {peer: left - FORGIVEN for peer, left in self._misses.items() if left > FORGIVEN}
        for one in slices if delivered else ():
            if one not in delivered:
                before = self._misses.get(one.aggregator, 0.0)
                self._misses[one.aggregator] = min(2 * before + 1, MISSES_MAX)
