"""What a leader knows of its followers: who takes part, who gets a slice, and who should lead."""

import math
from collections.abc import Collection
from dataclasses import dataclass

from msgspec.structs import replace

from p2ptrain.protocol.shared_effects import WHOLE
from p2ptrain.protocol.types import PeerId, Seconds
from p2ptrain.strategies.diloco.messages import MEMBERS_MAX, Ready, Slice
from p2ptrain.strategies.diloco.rounds import schedule
from p2ptrain.strategies.diloco.state.member import Member

SILENT_ROUNDS = 5
SILENT_S = 30.0
"""A follower is left out after it has missed this many records, and forgotten if also silent this long."""

SLICE_VALUES_MIN = 2

MISSES_MAX = 8.0
FORGIVEN = 0.125
"""Each mean that an aggregator misses halves its slice. Each round gives back this much of a miss."""

SHARE_MIN = 0.3
"""A smaller slice is not worth the risk of waiting for it."""

SERVERS_MAX = 2
"""Each costs the members' uplinks as much as one more member. Trusted ones are always taken."""

AWAITED_S: Seconds = 600.0
"""Rounds slow down this long for a download, and again for a replay. Some members never catch up."""


@dataclass
class Follower:
    """A follower's last report, and when it came.

    is_linked: whether its last record is part of the leader's history.
    """

    ready: Ready
    heard: Seconds
    is_linked: bool


class Followers:
    def __init__(self, member: Member) -> None:
        self._member = member
        self._ctx = member.ctx
        self.clear()

    def clear(self) -> None:
        self._known: dict[PeerId, Follower] = {}
        self._misses: dict[PeerId, float] = {}
        self._behind_since: dict[tuple[PeerId, bool], Seconds] = {}

    def on_ready(self, peer: PeerId, ready: Ready, *, is_linked: bool) -> bool:
        """Record a follower's state. Return False for a server that is not needed."""
        member = self._member
        is_spare = peer not in self._known and member.is_server(peer) and not member.rank(peer)
        if is_spare and len(self.servers()) + member.serves >= SERVERS_MAX:
            return False
        ready = replace(ready, step_s=member.believed_step_s(peer, ready.step_s))
        self._known[peer] = Follower(ready, self._ctx.now, is_linked)
        return True

    def __contains__(self, peer: PeerId) -> bool:
        return peer in self._known

    def forget(self, peer: PeerId) -> None:
        self._known.pop(peer, None)

    def said(self, peer: PeerId) -> Ready:
        return self._known[peer].ready

    def audience(self) -> list[PeerId]:
        """Return the followers that get new records."""
        for peer, follower in list(self._known.items()):
            is_silent = self._ctx.now - follower.heard > SILENT_S and not self._keeps_up(follower)
            if is_silent or not self._is_present(peer):
                del self._known[peer]
        return list(self._known)

    def _is_present(self, peer: PeerId) -> bool:
        return self._member.is_present(peer) and not self._ctx.has_finished(peer)

    def left_s(self, peer: PeerId, said: Ready) -> Seconds:
        """Return the time until a member is done. It has said so a whole round ago."""
        return said.left_s - (self._ctx.now - self._known[peer].heard if peer in self._known else 0.0)

    def current(self) -> list[PeerId]:
        """Return the followers that keep up."""
        return [peer for peer in self.audience() if self._keeps_up(self._known[peer])]

    def trainers(self) -> list[PeerId]:
        """Return the followers that hold a place, the longest-standing first. Some still catch up."""
        return [peer for peer in self.audience() if not self._member.is_server(peer)]

    def servers(self) -> list[PeerId]:
        return list(filter(self._member.is_server, self.audience()))

    @property
    def keepers(self) -> int:
        """The servers that have the current weights. One that only looks at this history is not."""
        return self._member.serves + sum(map(self._member.is_server, self.current()))

    @property
    def is_kept(self) -> bool:
        """Whether a server can serve newcomers."""
        return self.keepers > 0

    def members(self, own: Ready) -> dict[PeerId, Ready]:
        """Return the members of the next round: the leader, those of the last round, and then newcomers."""
        able = {peer: self.said(peer) for peer in self.current() if not self._member.is_server(peer)}
        able[self._ctx.me] = own
        latest = self._member.history.latest
        order = dict.fromkeys([self._ctx.me, *(latest.members if latest else ()), *able])
        chosen = [peer for peer in order if peer in able and able[peer].trains]
        return {peer: able[peer] for peer in chosen[:MEMBERS_MAX]}

    def behind(self) -> int:
        """Count the followers that catch up, and that are still waited for."""
        now = self._ctx.now
        late = [peer for peer in self.audience() if not self._keeps_up(self._known[peer])]
        stages = [(peer, self._known[peer].is_linked) for peer in late]
        self._behind_since = {stage: self._behind_since.get(stage, now) for stage in stages}
        return sum(now - since < AWAITED_S for since in self._behind_since.values())

    def has_everything(self, peer: PeerId) -> bool:
        tip = self._member.history.tip
        return self.said(peer).digest == tip.digest and self.said(peer).applied == tip.round

    def successor(self) -> PeerId | None:
        """Return the follower that should lead in place of this member, if any."""
        rank = self._member.rank
        if not self._ctx.shared_state.brief.trusted:
            return None
        staying = [peer for peer in self.current() if not self.said(peer).is_leaving]
        best = max(staying, key=rank, default=self._ctx.me)
        return best if rank(best) > rank(self._ctx.me) else None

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
        """Divide a fragment among members with these rates, by their uplinks and their reliability."""
        member = self._member
        weights = {}
        for peer, share in schedule.shares(rates).items():
            trust = 0.5 ** self._misses.get(peer, 0.0)
            weights[peer] = share * trust if min(trust, share * trust) >= SHARE_MIN else 0.0
        most = member.parameters // member.fragments // SLICE_VALUES_MIN
        weights = weights if any(weights.values()) else {self._ctx.me: 1.0}
        slices = schedule.cut_slices(weights, most, self._ctx.rng)
        if slices[0].aggregator in rates:
            return slices
        # Nobody has been reliable, and this leader is not in the round.
        return (Slice(self._ctx.rng.choice(list(rates)), 0, WHOLE),)

    def judge(self, slices: Collection[Slice], delivered: Collection[Slice]) -> None:
        """Count the means that were missed, unless all were: then the members had nothing to send."""
        self._misses = {peer: left - FORGIVEN for peer, left in self._misses.items() if left > FORGIVEN}
        for one in slices if delivered else ():
            if one not in delivered:
                before = self._misses.get(one.aggregator, 0.0)
                self._misses[one.aggregator] = min(2 * before + 1, MISSES_MAX)
