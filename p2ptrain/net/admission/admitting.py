"""Decisions on certificates: whom an issuer admits and renews, and when a member asks for renewal.

Renewal needs no invite, because mutual TLS has proved the membership. This module does no I/O.
"""

import itertools
import struct
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from datetime import datetime
from enum import StrEnum
from typing import Annotated

import msgspec
from msgspec import Meta, Struct

from p2ptrain.control.overview import Outcome, Pace
from p2ptrain.net.admission.invite import (
    INVITE_DOMAIN,
    JOIN_DOMAIN,
    NO_COUNT,
    OWNERS_VERSION,
    ROLES,
    TERMS,
    VERSION,
    invite_digest,
)
from p2ptrain.net.admission.swarm_state import STATE_BYTES_MAX
from p2ptrain.net.trust.authority import LEAF_LIFE, Issuer, renewal_due
from p2ptrain.net.trust.certificates import (
    Clock,
    MemberCertificate,
    Membership,
    Role,
    check_member,
    wall_clock,
)
from p2ptrain.net.trust.identity import verify
from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import ConfigError, Offence, P2PTrainError, RefusedError, RemoteProtocolError
from p2ptrain.protocol.rate_limit import TokenBucket, backoff
from p2ptrain.protocol.types import PeerId, Seconds, peer_text, short

_REQUEST = struct.Struct(f">{TERMS.size}s32s64s32s64s")
JOIN_REQUEST_BYTES = _REQUEST.size
ID_BYTES = 32
MANIFEST_BYTES_MAX = 64 * limits.KIB

PUBLIC_PER_S, PUBLIC_BURST = 1 / 6, 120
"""Newcomers that one issuer admits by invites without a count (guess)."""

PUBLIC_ENTRIES_MAX = 256
"""How many of them the book remembers. It only has to reserve a slot until the member is online."""

COUNTS_MAX = 1024
"""Invites whose forgotten members are still counted: as many as the founder's list holds."""

RENEWAL_CHECK_S: Seconds = 3600.0
"""Computers sleep, so a timer of several days could fire days late (guess)."""

RETRY_FIRST_S: Seconds = 30.0
RETRY_MAX_S: Seconds = 3600.0
"""Ten days remain after the first failure, so hourly retries are enough (guess)."""


class Refusal(StrEnum):
    """Why a peer was not admitted. The values are part of the wire format."""

    MALFORMED = "malformed"
    FORGED = "forged"
    EXPIRED = "expired"
    USED_UP = "used-up"
    REVOKED = "revoked"
    FULL = "full"
    BUSY = "busy"
    CLOSED = "closed"
    DISK_FULL = "disk-full"
    OLDER = "older"
    NEWER = "newer"


_NEW_INVITE = "ask for a new invite"
_ADMITTER = "the server or computer that admits members"
_MESSAGES = {
    Refusal.MALFORMED: (f"{_ADMITTER} did not understand the request", "update p2ptrain on both sides"),
    Refusal.FORGED: (f"{_ADMITTER} does not recognise this invite as its swarm's", _NEW_INVITE),
    Refusal.EXPIRED: ("this invite has expired", _NEW_INVITE),
    Refusal.USED_UP: ("this invite has no uses left", _NEW_INVITE),
    Refusal.REVOKED: ("the swarm has revoked this invite or this peer", "ask the person who invited you"),
    Refusal.FULL: ("the swarm is full", "try again when a member has left"),
    Refusal.BUSY: (f"{_ADMITTER} is busy", "try again in a minute"),
    Refusal.CLOSED: (f"the certificate of {_ADMITTER} has expired", "tell the swarm's founder"),
    Refusal.DISK_FULL: (
        f"{_ADMITTER} cannot save: its disk is full",
        "ask the swarm's founder to free some space there, then try again",
    ),
    Refusal.OLDER: (
        f"{_ADMITTER} must update: it runs an older p2ptrain",
        "ask the swarm's founder to run `p2ptrain update` there and restart it, then try again",
    ),
    Refusal.NEWER: (
        f"this computer must update: {_ADMITTER} runs a newer p2ptrain",
        "run `p2ptrain update`, then try again",
    ),
}


class JoinRefusedError(RefusedError):
    """An issuer refused the request, for the reason in `refusal`."""

    def __init__(self, refusal: Refusal) -> None:
        super().__init__(*_MESSAGES[refusal])
        self.refusal = refusal


class Welcome(Struct, frozen=True):
    """An issuer's reply to a new member. `contacts` are signed contacts of other members.

    `state` is the signed swarm state, if the issuer sends it, and `outcome` its word that the run has ended.
    `pace` is what it has measured of the run's speed.
    """

    membership: Membership
    manifest: Annotated[bytes, Meta(max_length=MANIFEST_BYTES_MAX)]
    manifest_signature: bytes
    contacts: Annotated[
        tuple[Annotated[bytes, Meta(max_length=limits.FRAME_BYTES_MAX)], ...],
        Meta(max_length=limits.CONTACTS_PER_MESSAGE_MAX),
    ] = ()
    state: Annotated[bytes, Meta(max_length=STATE_BYTES_MAX)] = b""
    outcome: Outcome | None = None
    pace: Pace | None = None


class Admitted(Struct, frozen=True):
    """An admitted member. `invite` is its invite's key, or empty if it joined without one.

    `until` is the Unix time at which its certificate ends, and `public` marks an invite without a count.
    """

    slot: int
    role: Role
    invite: bytes = b""
    until: int = 0
    public: bool = False

    @property
    def is_invited(self) -> bool:
        return bool(self.invite) and not self.public


class AdmissionRegistry(Struct, frozen=True):
    """The members an issuer has admitted, keyed by peer text, and the invites it no longer accepts.

    `forgotten` counts, for each invite, the members that were dropped to make room.
    `elsewhere` counts what other issuers have admitted, by the issuer's id followed by the invite's key.
    """

    members: dict[str, Admitted] = {}
    revoked: tuple[bytes, ...] = ()
    forgotten: dict[bytes, int] = {}
    elsewhere: dict[bytes, int] = {}

    def uses(self, invite: bytes) -> int:
        """Return how many peers an invite has admitted, here and at other issuers."""
        return self.all_uses()[invite]

    def all_uses(self) -> Counter[bytes]:
        counts = self._own_uses()
        for key, count in self.elsewhere.items():
            counts[key[ID_BYTES:]] += count
        return counts

    def counts_by_issuer(self, here: PeerId) -> dict[bytes, int]:
        """Return the newest counts of all issuers, in the form of `elsewhere`."""
        own = {here + invite: count for invite, count in self._own_uses().items() if invite}
        return _newest(self.elsewhere | own)

    def _own_uses(self) -> Counter[bytes]:
        return Counter(self.forgotten) + Counter(entry.invite for entry in self.members.values())

    def with_room(self, now: float) -> AdmissionRegistry:
        """Return the book without its oldest public entries and, if it is full, without expired members."""
        public = [name for name, entry in self.members.items() if entry.public]
        gone = public[: 1 - PUBLIC_ENTRIES_MAX]
        if len(self.members) - len(gone) >= limits.PEERS_MAX:
            gone = [name for name, entry in self.members.items() if entry.public or 0 < entry.until <= now]
        members, counts = dict(self.members), dict(self.forgotten)
        for name in gone:
            invite = members.pop(name).invite
            counts[invite] = counts.pop(invite, 0) + 1
        return msgspec.structs.replace(self, members=members, forgotten=_newest(counts))

    def encode(self) -> bytes:
        return msgspec.msgpack.encode(self)


def _newest(counts: dict[bytes, int]) -> dict[bytes, int]:
    return dict(list(counts.items())[-COUNTS_MAX:])


def decode_book(data: bytes) -> AdmissionRegistry:
    """Decode an admission book. Raises ConfigError if it is damaged."""
    try:
        return msgspec.msgpack.decode(data, type=AdmissionRegistry)
    except msgspec.DecodeError, UnicodeDecodeError:
        raise ConfigError("the list of admitted peers is damaged", "restore it from a backup") from None


class ProvedRequest(Struct, frozen=True):
    """A join request whose sender holds a genuine invite. `uses` is None for an invite without a count."""

    peer: PeerId
    key: bytes
    role: Role
    expires: int
    uses: int | None


def check_request(
    request: bytes, root_key: bytes, here: PeerId, voted: Callable[[bytes], bool]
) -> ProvedRequest:
    """Verify a request that was made for `here`, or raise JoinRefusedError. For `voted`, see `Admission`."""
    try:
        terms, key, signature, joiner, proof = _REQUEST.unpack(request)
    except struct.error:
        raise JoinRefusedError(Refusal.MALFORMED) from None
    version, flags, expires, uses, named_root = TERMS.unpack(terms)
    if version not in (VERSION, OWNERS_VERSION) or flags >> 4 >= len(ROLES):
        raise JoinRefusedError(Refusal.MALFORMED)
    role = ROLES[flags >> 4]
    if version == OWNERS_VERSION:
        is_genuine = role is Role.MEMBER and voted(invite_digest(terms, key))
    else:
        is_genuine = verify(root_key, signature, INVITE_DOMAIN + terms + key)
    if named_root != root_key or not is_genuine or not verify(key, proof, JOIN_DOMAIN + here + joiner):
        raise JoinRefusedError(Refusal.FORGED)
    return ProvedRequest(PeerId(joiner), key, role, expires, None if is_public_request(request) else uses)


def is_public_request(request: bytes) -> bool:
    """Return whether a request of the right size claims an invite without a count."""
    _, flags, _, uses, _ = TERMS.unpack_from(request)
    return bool(flags & 1 and uses == NO_COUNT)


class Admission:
    """Admits peers, counts the uses of invites and gives each new member the lowest free slot.

    Its methods raise JoinRefusedError to refuse.

    Args:
        save: persists the book; called before any reply.
        withdrawn: whether the root has revoked an invite, given its key.
        taken: returns the known slots of members admitted by other issuers.
        voted: whether the owners made an invite, given its digest.
    """

    def __init__(
        self,
        issuer: Issuer,
        book: AdmissionRegistry,
        save: Callable[[AdmissionRegistry], None],
        refused: Callable[[PeerId], bool],
        clock: Clock = wall_clock,
        withdrawn: Callable[[bytes], bool] = lambda _: False,
        taken: Callable[[], Iterable[int]] = lambda: (),
        voted: Callable[[bytes], bool] = lambda _: False,
    ) -> None:
        self.issuer = issuer
        self.book = book
        self._save = save
        self._refused = refused
        self._clock = clock
        self._withdrawn = withdrawn
        self._taken = taken
        self.voted = voted
        self._public_rate = TokenBucket(PUBLIC_PER_S, PUBLIC_BURST)

    def admit(
        self, request: bytes, here: PeerId, known: MemberCertificate | None = None, rivals: int = 0
    ) -> Membership:
        """Handle a join request. A returning peer gets a new certificate without using up the invite.

        Args:
            request: untrusted bytes.
            here: this node, or the member that forwarded it. A request signed for another is rejected.
            known: the sender's current certificate, if it is already a member.
            rivals: the joins by this invite on which other issuers are deciding now.
        """
        asked = check_request(request, self.issuer.root_key, here, self.voted)
        peer, key, now = asked.peer, asked.key, self._clock().timestamp()
        if key in self.book.revoked or self._withdrawn(key) or self._refused(peer):
            raise JoinRefusedError(Refusal.REVOKED)
        if self._entry(peer, asked.role, key) is None:
            if now >= asked.expires:
                raise JoinRefusedError(Refusal.EXPIRED)
            if asked.uses is None and not self._public_rate.take(now):
                raise JoinRefusedError(Refusal.BUSY)
            if asked.uses is not None and self.book.uses(key) >= asked.uses:
                raise JoinRefusedError(Refusal.USED_UP)
            if asked.uses is not None and self.book.uses(key) + rivals >= asked.uses:
                raise JoinRefusedError(Refusal.BUSY)
        slot = known.slot if known is not None and known.peer == peer else None
        return self.enroll(peer, asked.role, key, slot, public=asked.uses is None)

    def enroll(
        self, peer: PeerId, role: Role, invite: bytes = b"", slot: int | None = None, *, public: bool = False
    ) -> Membership:
        """Certify a peer, unless the swarm is full or this issuer has expired.

        A known peer keeps its slot and role. `invite` is the key of the invite it used, if any.
        """
        now = self._clock()
        if now >= self.issuer.expires:
            raise JoinRefusedError(Refusal.CLOSED)
        entry = self._entry(peer, role, invite)
        if entry is None:
            entry = Admitted(self._free_slot() if slot is None else slot, role, invite, public=public)
        if not self._record(peer, entry, now):
            raise JoinRefusedError(Refusal.FULL)
        return self.issuer.certify(peer, entry.role, entry.slot, now, is_invited=entry.is_invited)

    def renew(self, member: MemberCertificate) -> Membership:
        """Renew an authenticated member in its role and slot, even if another issuer admitted it."""
        now = self._clock()
        if self._refused(member.peer):
            raise JoinRefusedError(Refusal.REVOKED)
        if now >= min(self.issuer.expires, member.expires):
            raise JoinRefusedError(Refusal.CLOSED)
        entry = self.book.members.get(peer_text(member.peer)) or Admitted(member.slot, member.role)
        self._record(member.peer, entry, now)
        is_invited = member.is_invited or entry.is_invited
        return self.issuer.certify(member.peer, member.role, member.slot, now, is_invited=is_invited)

    def hear(self, counts: dict[bytes, int]) -> None:
        """Take in other issuers' counts, which only ever grow."""
        known = self.book.elsewhere
        if news := {key: count for key, count in counts.items() if count > known.get(key, 0)}:
            self.book = msgspec.structs.replace(self.book, elsewhere=_newest(known | news))
            self._save(self.book)

    def _entry(self, peer: PeerId, role: Role, invite: bytes) -> Admitted | None:
        """Return a peer's entry. An issuer that was only renewed here has yet to use its invite."""
        entry = self.book.members.get(peer_text(peer))
        is_claim = entry is not None and entry.role is role is Role.ISSUER and invite and not entry.invite
        return None if is_claim else entry

    def _record(self, peer: PeerId, entry: Admitted, now: datetime) -> bool:
        """Note that a peer gets a certificate now, and return whether there was room."""
        name = peer_text(peer)
        book = self.book if name in self.book.members else self.book.with_room(now.timestamp())
        if name not in book.members and len(book.members) >= limits.PEERS_MAX:
            return False
        entry = msgspec.structs.replace(entry, until=int((now + LEAF_LIFE).timestamp()))
        if entry != book.members.get(name):
            book = msgspec.structs.replace(book, members={**book.members, name: entry})
            self._save(book)
            self.book = book
        return True

    def _free_slot(self) -> int:
        taken = {entry.slot for entry in self.book.members.values()} | set(self._taken())
        return next(slot for slot in itertools.count() if slot not in taken)


class Renewer:
    """Renews `membership` when a third of its life is left, backing off after failures.

    It also replaces one that is not valid yet, as after a renewal while the clock was ahead.

    Args:
        issuers: returns the peers to ask, the most promising first.
        ask: asks one of them; raises P2PTrainError.
        keep: stores a new membership and starts presenting it.
        notify: shows the user a message.
    """

    def __init__(
        self,
        membership: Membership,
        issuers: Callable[[], Iterable[PeerId]],
        ask: Callable[[PeerId], Awaitable[Membership]],
        keep: Callable[[Membership], None],
        notify: Callable[[str], None],
        clock: Clock = wall_clock,
    ) -> None:
        self.membership = membership
        self._issuers = issuers
        self._ask = ask
        self._keep = keep
        self._notify = notify
        self._clock = clock
        self._failures = 0

    @property
    def is_valid(self) -> bool:
        return self.membership.begins <= self._clock() < self.membership.member.expires

    @property
    def is_due(self) -> bool:
        return not self.membership.begins <= self._clock() < renewal_due(self.membership.leaf)

    async def step(self) -> Seconds:
        """Renew if due, and return the delay until the next check."""
        now = self._clock()
        due = renewal_due(self.membership.leaf)
        if not self.is_due:
            return min(RENEWAL_CHECK_S, max(1.0, (due - now).total_seconds()))
        failures = []
        for issuer in self._issuers():
            try:
                fresh = await self._ask(issuer)
                self._check(fresh)
            except P2PTrainError as error:
                failures.append(f"{short(issuer)}: {error.message}")
                continue
            self._keep(fresh)
            self.membership = fresh
            self._failures = 0
            self._notify(f"the certificate was renewed: it is valid until {fresh.member.expires:%Y-%m-%d}")
            return RENEWAL_CHECK_S
        self._failures += 1
        self._notify(_failure_message(self.membership.member.expires, now, failures))
        return backoff(self._failures - 1, RETRY_FIRST_S, RETRY_MAX_S)

    def _check(self, fresh: Membership) -> None:
        """Raise RemoteProtocolError unless swarm, peer and slot are unchanged and it expires later."""
        old = self.membership.member
        new = check_member(self.membership.root, fresh.chain, self._clock())
        if fresh.root != self.membership.root or (new.peer, new.slot) != (old.peer, old.slot):
            raise RemoteProtocolError(Offence.FOREIGN, "its certificate is for another peer")
        if self.is_valid and new.expires <= old.expires:
            raise RemoteProtocolError(Offence.FOREIGN, "its certificate would not last longer")


def _failure_message(expires: datetime, now: datetime, failures: list[str]) -> str:
    why = "; ".join(failures) or "neither the founder nor a server is known to be online"
    if now >= expires:
        return f"the certificate expired on {expires:%Y-%m-%d}: join again with an invite ({why})"
    return f"the certificate expires on {expires:%Y-%m-%d %H:%M} UTC and could not be renewed yet ({why})"
