"""Rations a leader's snapshots for visitors that deliver no work for them.

A snapshot is *wasted* if its visitor leaves, or asks for another, before a record has counted its work.

Invariants:

1. A visitor that has wasted `OWN_MAX` in a row gets further ones only at `WASTE_RATE`.
2. New identities evade that. So once all together have wasted `COMMON_MAX`, unproven visitors are served
   one at a time: the next when the last has delivered, or else at that rate.
3. Snapshots that are under way count for nothing, so a crowd of honest newcomers never waits.
"""

import math
from dataclasses import dataclass

from p2ptrain.coordination.bookkeeping import remember
from p2ptrain.protocol.limits import PEERS_MAX
from p2ptrain.protocol.types import PeerId, Seconds
from p2ptrain.strategies.diloco.messages import WAIT_MAX_S, SnapshotOffer
from p2ptrain.strategies.diloco.rounds.followers import Followers
from p2ptrain.strategies.diloco.state.member import Member

OWN_MAX = 2
COMMON_MAX = 3

WASTE_RATE = 250e3
"""Bytes a second that may be wasted for good: a snapshot of `350m` in 35 minutes (guess)."""

DEBT_MAX = 32
"""So that one wave of identities slows newcomers for a day at most."""


@dataclass
class Grant:
    """A visitor's last snapshot, for which it has delivered nothing yet.

    wasted: how many it has wasted in a row, with this one once it `is_wasted`.
    """

    digest: bytes
    at: Seconds
    wasted: int
    has_begun: bool = False
    is_wasted: bool = False


class Rations:
    def __init__(self, member: Member, followers: Followers) -> None:
        self._member = member
        self._followers = followers
        self._grants: dict[PeerId, Grant] = {}
        self._debt = 0.0
        self._settled_at: Seconds = 0.0
        self._last: PeerId | None = None

    def on_begun(self, peer: PeerId) -> None:
        """Note that a member downloads its snapshot. An offer is repeated until then."""
        if grant := self._grants.get(peer):
            grant.has_begun = True

    def request(self, peer: PeerId, offer: SnapshotOffer) -> Seconds:
        """Grant a snapshot and return 0, or else return the time after which to ask again."""
        member = self._member
        now = member.ctx.now
        before = self._grants.get(peer)
        is_repeat = before and before.digest == offer.position.digest and not before.has_begun
        if is_repeat or not member.is_visitor(peer):
            return 0.0
        wait_s = sum(one.size_bytes for one in offer.parts) / WASTE_RATE
        self._settle(peer, wait_s)
        before = self._grants.get(peer)
        due = -math.inf
        if before is not None and before.wasted >= OWN_MAX:
            due = before.at + wait_s
        # Those who come for the result have nothing to deliver.
        is_unproven = (before is not None or peer not in member.rounds.worked_at) and not member.has_ended
        if is_unproven and self._debt > COMMON_MAX - 1 and self._last in self._grants:
            due = max(due, self._grants[self._last].at + wait_s)
        if now < due:
            # The last one may deliver long before that.
            return min(due - now, wait_s / 4, WAIT_MAX_S)
        remember(
            self._grants, peer, Grant(offer.position.digest, now, before.wasted if before else 0), PEERS_MAX
        )
        self._last = peer if is_unproven else self._last
        return 0.0

    def _settle(self, asker: PeerId, wait_s: Seconds) -> None:
        """Book what has become of the snapshots so far."""
        member = self._member
        debt = max(0.0, self._debt - (member.ctx.now - self._settled_at) / (2 * wait_s))
        self._settled_at = member.ctx.now
        for peer, grant in list(self._grants.items()):
            if member.rounds.worked_at.get(peer, -math.inf) > grant.at:
                del self._grants[peer]
                debt -= 1
            elif not grant.is_wasted and (peer == asker or peer not in self._followers):
                grant.is_wasted = True
                grant.wasted += 1
                debt += 1
        self._debt = min(max(debt, 0.0), DEBT_MAX)
