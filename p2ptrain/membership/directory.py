"""The directory of members' signed contacts. They may arrive in any order, and expire unless renewed.

Peers' clocks are never used (decision 0004). A record ages by this node's clock from when its (boot,
sequence) was first seen. A forwarder may state an initial age, which is capped at `STATED_AGE_MAX_S`. An
expired member returns only by signing a newer contact or by connecting directly.

Buckets and member lists are immutable, so that simulated nodes can share them.
"""

from collections.abc import Collection, Iterable, Iterator
from hashlib import blake2b

import msgspec
from msgspec import Struct

from p2ptrain.protocol import limits
from p2ptrain.protocol.messages import BUCKETS_MAX, ID_BYTES, TAG_BYTES, Contact
from p2ptrain.protocol.signed_envelope import Verified
from p2ptrain.protocol.types import PeerId, Seconds, remember

RENEW_S: Seconds = 300.0
"""The interval at which members sign their contacts again, before 20 % jitter."""

TTL_S: Seconds = 600.0
"""A member that has not renewed its record for this long is considered gone."""

STATED_AGE_MAX_S: Seconds = TTL_S - 1.2 * RENEW_S
"""Leaves enough time for the next renewal, so that a forwarder cannot make a live record expire."""

CHANGES_MAX = 4.0
CHANGE_AGAIN_S: Seconds = 60.0
"""The burst size and refill time for broadcasting one member's changes, which cost the whole swarm."""

SignedContact = Verified[Contact]


def contact_id(raw: bytes) -> bytes:
    """Return the 16-byte id of a signed contact."""
    return blake2b(raw, digest_size=ID_BYTES).digest()


def issuer_of(certificate: bytes) -> bytes:
    """Return a hash of the issuer, which is the second element of an already verified chain."""
    try:
        authority = msgspec.msgpack.decode(certificate, type=tuple[bytes, bytes])[1]
    except msgspec.MsgspecError:
        return b""
    return blake2b(authority, digest_size=TAG_BYTES).digest()


class ContactRecord(Struct, frozen=True):
    """A member's newest contact.

    name: the id of the signed bytes.
    seen: when it arrived, minus its stated age.
    urgent: whether to broadcast it immediately.
    credit: how many more changes by this member may be broadcast immediately.
    place: the member's position on the ring used for neighbour selection; see `neighbours`.
    """

    contact: SignedContact
    name: bytes
    seen: Seconds
    urgent: bool
    credit: float
    place: int
    issuer: bytes

    @property
    def tag(self) -> bytes:
        """A short id that is unique within the bucket."""
        return self.name[:TAG_BYTES]


def place_of(contact: SignedContact) -> int:
    """Return a member's ring position. It derives from the certificate, so the member cannot choose it."""
    data = contact.message.certificate + contact.sender
    return int.from_bytes(blake2b(data, digest_size=8, person=b"place").digest(), "big")


class Bucket:
    """An immutable set of records whose peer ids share their first byte."""

    __slots__ = ("_hash", "oldest", "records")

    def __init__(self, records: dict[PeerId, ContactRecord], oldest: Seconds) -> None:
        self.records = records
        self.oldest = oldest
        """A lower bound on `ContactRecord.seen`."""
        self._hash: bytes | None = None

    def plus(self, peer: PeerId, record: ContactRecord) -> Bucket:
        """Return a copy with one record added or replaced."""
        return Bucket({**self.records, peer: record}, min(self.oldest, record.seen))

    def minus(self, gone: Collection[PeerId]) -> Bucket:
        """Return a copy without these members."""
        records = {peer: record for peer, record in self.records.items() if peer not in gone}
        return Bucket(records, min((record.seen for record in records.values()), default=float("inf")))

    @property
    def hash(self) -> bytes:
        """An 8-byte hash of the records, independent of their order."""
        if self._hash is None:
            tags = b"".join(sorted(record.tag for record in self.records.values()))
            self._hash = blake2b(tags, digest_size=TAG_BYTES).digest() if tags else bytes(TAG_BYTES)
        return self._hash


EMPTY = Bucket({}, float("inf"))


class Directory:
    """This node's records, optionally initialised as a copy of `start`."""

    def __init__(self, start: Directory | None = None) -> None:
        self._buckets: list[Bucket] = list(start._buckets) if start else [EMPTY] * BUCKETS_MAX
        self._hashes: dict[int, list[bytes]] = {}
        """Caches `hashes` until the next change."""
        self._count: int = start._count if start else 0
        self._issuers: dict[bytes, int] = dict(start._issuers) if start else {}
        self._former: dict[PeerId, SignedContact] = {}
        self._places = start.places if start else None

    # -- queries -------------------------------------------------------------------------------------

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[ContactRecord]:
        for bucket in self._buckets if self._count else ():
            if bucket.records:
                yield from bucket.records.values()

    def get(self, peer: PeerId) -> ContactRecord | None:
        return self._buckets[peer[0]].records.get(peer)

    @property
    def former(self) -> Iterable[SignedContact]:
        """Expired contacts, oldest first. An isolated node dials them as a last resort."""
        return self._former.values()

    @property
    def places(self) -> list[tuple[int, PeerId]]:
        """All members, sorted by ring position. Do not modify the list."""
        if self._places is None:
            self._places = sorted((record.place, record.contact.sender) for record in self)
        return self._places

    def group(self, count: int, number: int) -> list[Bucket]:
        """Return the buckets in one of `count` equal groups. `count` is a power of two."""
        width = BUCKETS_MAX // count
        return self._buckets[number * width : (number + 1) * width]

    def hashes(self, count: int) -> list[bytes]:
        """Return an 8-byte hash for each of `count` groups, for comparing directories."""
        if count == BUCKETS_MAX:
            return [bucket.hash for bucket in self._buckets]
        if count not in self._hashes:
            groups = [b"".join([b.hash for b in self.group(count, number)]) for number in range(count)]
            self._hashes[count] = [blake2b(group, digest_size=TAG_BYTES).digest() for group in groups]
        return self._hashes[count]

    def is_stale(self, contact: SignedContact) -> bool:
        """Return whether a contact is already known, superseded or expired."""
        known = self.get(contact.sender)
        old = known.contact if known else self._former.get(contact.sender)
        if old is None:
            return False
        # An author could sign two contacts with one sequence number. All nodes must keep the same one.
        return (contact.boot, contact.sequence, contact.raw) <= (old.boot, old.sequence, old.raw)

    # -- changes -----------------------------------------------------------------------------------

    def learn(
        self,
        contact: SignedContact,
        now: Seconds,
        age: Seconds = 0.0,
        kept: Collection[PeerId] = (),
        *,
        own: bool = False,
    ) -> ContactRecord | None:
        """Store a contact and return its record, or None if it is stale or there is no room.

        age: how long the forwarder has known it.
        kept: members that must not be evicted if the directory is full.
        own: whether this is the node's own contact, which always fits.
        """
        peer = contact.sender
        if self.is_stale(contact):
            return None
        known, issuer = self.get(peer), issuer_of(contact.message.certificate)
        full = known is None and not own and self._count >= limits.PEERS_MAX
        if full and not self._make_room(issuer, kept):
            return None
        age = min(max(age, 0.0), STATED_AGE_MAX_S)
        credit = _credit(known, now)
        record = ContactRecord(
            contact=contact,
            name=contact_id(contact.raw),
            seen=now - age,
            urgent=credit >= 1,
            credit=credit - (credit >= 1) - age / CHANGE_AGAIN_S,  # credit accrues from `seen`
            place=place_of(contact),
            issuer=issuer,
        )
        if known is None or known.place != record.place:
            self._places = None
        if known is not None:
            self._uncount(known)
        self._issuers[issuer] = self._issuers.get(issuer, 0) + 1
        self._count += 1
        self._buckets[peer[0]] = self._buckets[peer[0]].plus(peer, record)
        self._hashes.clear()
        self._former.pop(peer, None)
        return record

    def revive(self, peer: PeerId, now: Seconds) -> None:
        """Restore the expired contact of a member that has just connected."""
        contact = self._former.pop(peer, None)
        if contact is not None:
            self.learn(contact, now)

    def expire(self, now: Seconds, living: Collection[PeerId]) -> list[PeerId]:
        """Remove expired records and return their members. Records of `living` members are refreshed."""
        gone: list[PeerId] = []
        for number, bucket in enumerate(self._buckets):
            if now - bucket.oldest <= TTL_S:
                continue
            old = {p: r for p, r in bucket.records.items() if now - r.seen > TTL_S}
            fresh = {p: msgspec.structs.replace(r, seen=now) for p, r in old.items() if p in living}
            dead = [peer for peer in old if peer not in fresh]
            for peer in dead:
                self._retire(old[peer])
            renewed = Bucket({**bucket.records, **fresh}, now)
            self._buckets[number] = renewed.minus(dict.fromkeys(dead))
            self._hashes.clear()
            gone += dead
        return gone

    def _retire(self, record: ContactRecord) -> None:
        self._uncount(record)
        self._places = None
        remember(self._former, record.contact.sender, record.contact, limits.PEERS_MAX)

    def _uncount(self, record: ContactRecord) -> None:
        self._count -= 1
        self._issuers[record.issuer] -= 1
        if not self._issuers[record.issuer]:
            del self._issuers[record.issuer]

    def _make_room(self, issuer: bytes, kept: Collection[PeerId]) -> bool:
        """Evict the oldest record of the largest issuer, if that evens out the issuers' shares."""
        most = max(self._issuers, key=lambda each: self._issuers[each])
        if self._issuers.get(issuer, 0) + 1 >= self._issuers[most]:
            return False
        old = [record for record in self if record.issuer == most and record.contact.sender not in kept]
        if not old:
            return False
        oldest = min(old, key=lambda record: record.seen)
        peer = oldest.contact.sender
        self._retire(oldest)
        self._buckets[peer[0]] = self._buckets[peer[0]].minus((peer,))
        self._hashes.clear()
        return True


def _credit(known: ContactRecord | None, now: Seconds) -> float:
    if known is None:
        return CHANGES_MAX
    return min(CHANGES_MAX, known.credit + max(0.0, now - known.seen) / CHANGE_AGAIN_S)


class Members:
    """An immutable set of peers, with the contacts known at the start in `directory`.

    `order` is sorted, and `index` is for membership tests.
    """

    def __init__(self, peers: Iterable[PeerId], directory: Directory | None = None) -> None:
        self.order: tuple[PeerId, ...] = tuple(sorted(dict.fromkeys(peers)))
        self.directory = directory
        self.index = dict.fromkeys(self.order)

    def __contains__(self, peer: PeerId) -> bool:
        return peer in self.index

    def __len__(self) -> int:
        return len(self.order)

    def plus(self, *peers: PeerId) -> Members:
        more = [peer for peer in peers if peer not in self.index]
        return Members((*self.order, *more)) if more else self

    def minus(self, peers: Collection[PeerId]) -> Members:
        return Members(peer for peer in self.order if peer not in peers) if peers else self
