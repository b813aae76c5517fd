"""Tells the members that download a snapshot which part to fetch from whom.

Invariants:

1. Whoever holds a part serves it, one at a time, so every newcomer adds its uplink. The leader and servers
   send only what no idle member has.
2. Free uplinks go to those who came first. So each download ends soon, and not all of them late.
3. No member but the leader is asked for more than `SERVED_ARRIVALS` snapshots a day.
"""

from collections import Counter
from dataclasses import dataclass, field
from typing import NamedTuple

from p2ptrain.coordination.budget import DAY_S
from p2ptrain.protocol.limits import PEERS_MAX
from p2ptrain.protocol.rate_limit import Buckets
from p2ptrain.protocol.types import PeerId, Seconds
from p2ptrain.strategies.diloco.messages import Holder, Holders, Ready, SnapshotOffer, bits_of
from p2ptrain.strategies.diloco.rounds.followers import Followers
from p2ptrain.strategies.diloco.state.member import USUAL_RATE, Member

SERVED_ARRIVALS = 2

PULLS_MAX = 8
"""The parts that a member downloads at once."""

SOURCE_RATE_MIN = USUAL_RATE / 3
"""A newcomer would wait long for its last part from a slower uplink, and a tight budget is not spent on
it."""

OWN_SLOTS, SLOTS = 2, 4
"""The leader or a server sends so many parts at once to one member, and to all."""

QUEUED_MAX_S: Seconds = 300.0
"""A member that has had no source for so long gets the leader, or idle identities could hold it up."""


class Transfer(NamedTuple):
    """A part on its way. After `late_at`, a slow reader no longer takes up a slot of the leader's."""

    source: PeerId
    late_at: Seconds


@dataclass
class Reader:
    """A member's download. `transfers` are by the index of their part."""

    offer: SnapshotOffer
    served_at: Seconds
    transfers: dict[int, Transfer] = field(default_factory=dict)


class Sources:
    def __init__(self, member: Member, followers: Followers) -> None:
        self._member = member
        self._followers = followers
        self._readers: dict[PeerId, Reader] = {}
        self._allowed = Buckets(SERVED_ARRIVALS / DAY_S, SERVED_ARRIVALS, PEERS_MAX)

    def serve(self, peer: PeerId, offer: SnapshotOffer) -> None:
        """Answer a member that downloads this snapshot, and tell any other whose turn has come."""
        member = self._member
        if peer not in self._readers or self._readers[peer].offer.position != offer.position:
            self._readers[peer] = Reader(offer, member.ctx.now)
        said = {one: self._followers.said(one) for one in self._followers.audience()}
        self._readers = {
            one: reader for one, reader in self._readers.items() if one in said and said[one].wants_snapshot
        }
        held = self._held(offer, said)
        for one, reader in self._readers.items():
            parts = _parts(said[one], reader.offer)
            reader.transfers = {at: it for at, it in reader.transfers.items() if not parts >> at & 1}
        load = Counter(
            source
            for reader in self._readers.values()
            for source, late_at in reader.transfers.values()
            if member.ctx.now < late_at or not self._is_large(source)
        )
        readers = {one: it for one, it in self._readers.items() if it.offer.position == offer.position}
        copies = Counter(at for it in readers.values() for at in it.transfers)
        copies.update(at for parts in held.values() for at in range(len(offer.parts)) if parts >> at & 1)
        for one in sorted(readers, key=member.standings.has, reverse=True):
            reader, parts = readers[one], _parts(said[one], offer)
            wanted = [at for at in range(len(offer.parts)) if not (parts >> at & 1 or at in reader.transfers)]
            assigned = self._assign(reader, sorted(wanted, key=copies.__getitem__), held, load)
            copies.update(assigned)
            if assigned or one == peer:
                holders = (Holder(it.source, bits_of([at])) for at, it in reader.transfers.items())
                member.out.send(one, Holders(offer.position.digest, tuple(holders)))

    def _held(self, offer: SnapshotOffer, said: dict[PeerId, Ready]) -> dict[PeerId, int]:
        """Return the bits of the parts that each source has, the one to ask first at the start."""
        member, now = self._member, self._member.ctx.now
        busy = member.history.latest.busy if member.history.latest else []
        held = {
            peer: parts
            for peer, one in said.items()
            if (parts := _parts(one, offer)) and peer not in busy and not 0 < one.rate < SOURCE_RATE_MIN
        }
        left = {peer: self._allowed.of(peer).available(now) for peer in held if not self._is_large(peer)}
        members = sorted((peer for peer in left if left[peer] > 0), key=left.__getitem__, reverse=True)
        everything = held[member.ctx.me] = (1 << len(offer.parts)) - 1
        large = [peer for peer in held if self._is_large(peer)]
        # A leader that trains needs its uplink for the rounds.
        servers = [peer for peer in large if member.is_server(peer) and held[peer] == everything]
        return {peer: held[peer] for peer in (*members, *(servers or large))}

    def _assign(
        self, reader: Reader, wanted: list[int], held: dict[PeerId, int], load: Counter[PeerId]
    ) -> list[int]:
        """Give a member idle sources for the first of these parts that they have, and return those parts."""
        ctx = self._member.ctx
        before = len(reader.transfers)
        reader.served_at = ctx.now if before else reader.served_at
        is_due = ctx.now - reader.served_at > QUEUED_MAX_S
        for source, parts in held.items() if wanted else ():
            if self._is_large(source):
                own = sum(one.source == source for one in reader.transfers.values())
                free = OWN_SLOTS if is_due else min(OWN_SLOTS - own, SLOTS - load[source])
            else:
                free = 1 - load[source]
            if (free := min(free, PULLS_MAX - len(reader.transfers))) <= 0:
                continue
            for at in [at for at in wanted if parts >> at & 1 and at not in reader.transfers][:free]:
                late_at = ctx.now + reader.offer.parts[at].size_bytes / SOURCE_RATE_MIN
                reader.transfers[at] = Transfer(source, late_at)
                load[source] += 1
                self._allowed.of(source).borrow(ctx.now, 1 / len(reader.offer.parts))
        return list(reader.transfers)[before:]

    def _is_large(self, source: PeerId) -> bool:
        return source == self._member.ctx.me or self._member.is_server(source)


def _parts(said: Ready, offer: SnapshotOffer) -> int:
    return int.from_bytes(said.parts, "little") if said.snapshot == offer.position.digest else 0
