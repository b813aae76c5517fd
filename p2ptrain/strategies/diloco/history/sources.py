"""Tells members that download a snapshot where its parts are, as the tracker of a torrent does.

Invariants:

1. Every newcomer adds its uplink. It is a source from its first part on, until `WHOLE_MAX` later ones have
   the whole snapshot. So each passes on about as much as it has fetched.
2. Downloads begin in the order of arrival, and only as many as the sources serve at a good speed.
"""

from p2ptrain.protocol.types import PeerId, Seconds
from p2ptrain.strategies.diloco.messages import HOLDERS_MAX, Holder, Holders, SnapshotOffer, bits_of
from p2ptrain.strategies.diloco.rounds.followers import Followers
from p2ptrain.strategies.diloco.state.member import USUAL_RATE, Member

WHOLE_MAX = 24

SOURCE_RATE_MIN = USUAL_RATE / 3
"""A newcomer would wait long for its last part from a slower uplink, and a tight budget is not spent on
it."""

FIRST_DOWNLOADS = 4
"""So many run while only the leader has the snapshot, and one more for each other member that has it all."""

QUEUED_MAX_S: Seconds = 300.0
"""Nobody waits longer, or identities that never finish could hold up the rest."""


class Sources:
    def __init__(self, member: Member, followers: Followers) -> None:
        self._member = member
        self._followers = followers
        self._asked_at: dict[PeerId, Seconds] = {}

    def holders(self, peer: PeerId, offer: SnapshotOffer) -> Holders:
        """Return the sources for a member; none while it must wait for its turn."""
        member = self._member
        digest = offer.position.digest
        everything = bits_of(list(range(len(offer.parts))))
        said = {other: self._followers.said(other) for other in self._followers.audience()}
        held = {
            other: one.parts
            for other, one in said.items()
            if other != peer and one.snapshot == digest and one.parts and not 0 < one.rate < SOURCE_RATE_MIN
        }
        whole = [other for other, parts in held.items() if parts == everything]
        loading = [other for other, one in said.items() if one.wants_snapshot and one.parts != everything]
        if not self._has_turn(peer, loading, len(whole)):
            return Holders(digest, ())
        servers = list(filter(member.is_server, whole))
        others = [other for other in held if other not in (*whole[:-WHOLE_MAX], *servers)]
        member.ctx.rng.shuffle(others)
        named = [Holder(member.ctx.me, everything), *(Holder(one, held[one]) for one in (*servers, *others))]
        return Holders(digest, tuple(named[:HOLDERS_MAX]))

    def _has_turn(self, peer: PeerId, loading: list[PeerId], whole: int) -> bool:
        now = self._member.ctx.now
        self._asked_at = {one: self._asked_at.get(one, now) for one in loading}
        queue = sorted(loading, key=self._asked_at.__getitem__)
        is_queued = peer in queue[FIRST_DOWNLOADS + whole :] and now - self._asked_at[peer] < QUEUED_MAX_S
        return not is_queued or not self._member.is_visitor(peer)
