"""An issuer's decisions on join and renewal requests. This module does no I/O."""

import itertools
import struct
from collections.abc import Callable, Iterable
from datetime import UTC, datetime
from enum import StrEnum
from typing import Annotated

import msgspec
from msgspec import Meta, Struct

from p2ptrain.net.members.invite import INVITE_DOMAIN, JOIN_DOMAIN, TERMS, VERSION
from p2ptrain.net.trust.authority import Issuer
from p2ptrain.net.trust.certificates import Clock, MemberCertificate, Membership, Role, wall_clock
from p2ptrain.net.trust.identity import verify
from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import ConfigError, RefusedError
from p2ptrain.protocol.types import PeerId, peer_text

_REQUEST = struct.Struct(f">{TERMS.size}s32s64s32s64s")
JOIN_REQUEST_BYTES = _REQUEST.size
MANIFEST_BYTES_MAX = 64 * limits.KIB
_ROLES = tuple(Role)


class Refusal(StrEnum):
    """Why a peer was not admitted. The values are part of the wire format: append only."""

    MALFORMED = "malformed"
    FORGED = "forged"
    EXPIRED = "expired"
    USED_UP = "used-up"
    REVOKED = "revoked"
    FULL = "full"
    BUSY = "busy"
    CLOSED = "closed"


_NEW_INVITE = "ask for a new invite"
_MESSAGES = {
    Refusal.MALFORMED: ("the issuer did not understand the request", "update p2ptrain on both sides"),
    Refusal.FORGED: ("the issuer does not recognise this invite as its swarm's", _NEW_INVITE),
    Refusal.EXPIRED: ("this invite has expired", _NEW_INVITE),
    Refusal.USED_UP: ("this invite has no uses left", _NEW_INVITE),
    Refusal.REVOKED: ("the swarm has revoked this invite or this peer", "ask the person who invited you"),
    Refusal.FULL: ("the swarm is full", "try again when a member has left"),
    Refusal.BUSY: ("the issuer is busy", "try again in a minute"),
    Refusal.CLOSED: ("the issuer's own certificate has expired", "tell the swarm's founder"),
}


class JoinRefusedError(RefusedError):
    """An issuer refused the request, for the reason in `refusal`."""

    def __init__(self, refusal: Refusal) -> None:
        super().__init__(*_MESSAGES[refusal])
        self.refusal = refusal


class Welcome(Struct, frozen=True):
    """An issuer's reply to a new member. `contacts` are signed contacts of other members."""

    membership: Membership
    manifest: Annotated[bytes, Meta(max_length=MANIFEST_BYTES_MAX)]
    manifest_signature: bytes
    contacts: Annotated[
        tuple[Annotated[bytes, Meta(max_length=limits.FRAME_BYTES_MAX)], ...],
        Meta(max_length=limits.CONTACTS_PER_MESSAGE_MAX),
    ] = ()


class Admitted(Struct, frozen=True):
    """An admitted member. `invite` is its invite's key, or empty if it joined without one."""

    slot: int
    role: Role
    invite: bytes = b""


class AdmissionBook(Struct, frozen=True):
    """The members an issuer has admitted, keyed by peer text, and the invites it no longer accepts."""

    members: dict[str, Admitted] = {}
    revoked: tuple[bytes, ...] = ()

    def uses(self, invite: bytes) -> int:
        """Return how many peers an invite admitted."""
        return sum(entry.invite == invite for entry in self.members.values())

    def encode(self) -> bytes:
        return msgspec.msgpack.encode(self)


def decode_book(data: bytes) -> AdmissionBook:
    """Decode an admission book. Raises ConfigError if it is damaged."""
    try:
        return msgspec.msgpack.decode(data, type=AdmissionBook)
    except (msgspec.DecodeError, UnicodeDecodeError):
        raise ConfigError("the list of admitted peers is damaged", "restore it from a backup") from None


class Admission:
    """Admits peers, counts the uses of invites and gives each new member the lowest free slot.

    Its methods raise JoinRefusedError to refuse.

    Args:
        save: persists the book; called before any reply.
        withdrawn: whether the root has revoked an invite, given its key.
        taken: returns the known slots of members admitted by other issuers.
    """

    def __init__(
        self,
        issuer: Issuer,
        book: AdmissionBook,
        save: Callable[[AdmissionBook], None],
        refused: Callable[[PeerId], bool],
        clock: Clock = wall_clock,
        withdrawn: Callable[[bytes], bool] = lambda _: False,
        taken: Callable[[], Iterable[int]] = lambda: (),
    ) -> None:
        self.issuer = issuer
        self.book = book
        self._save = save
        self._refused = refused
        self._clock = clock
        self._withdrawn = withdrawn
        self._taken = taken

    def admit(self, request: bytes, here: PeerId, known: MemberCertificate | None = None) -> Membership:
        """Handle a join request. A returning peer gets a new certificate without using up the invite.

        Args:
            request: untrusted bytes.
            here: this node. A request signed for another issuer is rejected.
            known: the sender's current certificate, if it is already a member.
        """
        try:
            terms, key, signature, joiner, proof = _REQUEST.unpack(request)
        except struct.error:
            raise JoinRefusedError(Refusal.MALFORMED) from None
        version, flags, expires, uses, root_key = TERMS.unpack(terms)
        if version != VERSION or flags >> 4 >= len(_ROLES):
            raise JoinRefusedError(Refusal.MALFORMED)
        if (
            root_key != self.issuer.root_key
            or not verify(root_key, signature, INVITE_DOMAIN + terms + key)
            or not verify(key, proof, JOIN_DOMAIN + here + joiner)
        ):
            raise JoinRefusedError(Refusal.FORGED)
        peer = PeerId(joiner)
        if key in self.book.revoked or self._withdrawn(key) or self._refused(peer):
            raise JoinRefusedError(Refusal.REVOKED)
        if peer_text(peer) not in self.book.members:
            if self._clock() >= datetime.fromtimestamp(expires, UTC):
                raise JoinRefusedError(Refusal.EXPIRED)
            if self.book.uses(key) >= uses:
                raise JoinRefusedError(Refusal.USED_UP)
        slot = known.slot if known is not None and known.peer == peer else None
        return self.enroll(peer, _ROLES[flags >> 4], key, slot)

    def enroll(self, peer: PeerId, role: Role, invite: bytes = b"", slot: int | None = None) -> Membership:
        """Certify a peer, unless the swarm is full or this issuer has expired.

        A known peer keeps its slot and role. `invite` is the key of the invite it used, if any.
        """
        now = self._clock()
        if now >= self.issuer.expires:
            raise JoinRefusedError(Refusal.CLOSED)
        name = peer_text(peer)
        entry = self.book.members.get(name)
        if entry is None:
            if len(self.book.members) >= limits.PEERS_MAX:
                raise JoinRefusedError(Refusal.FULL)
            entry = Admitted(self._free_slot() if slot is None else slot, role, invite)
            self._store(AdmissionBook({**self.book.members, name: entry}, self.book.revoked))
        return self.issuer.certify(peer, entry.role, entry.slot, now)

    def renew(self, member: MemberCertificate) -> Membership:
        """Renew an authenticated member in its role and slot, even if another issuer admitted it."""
        now = self._clock()
        if self._refused(member.peer):
            raise JoinRefusedError(Refusal.REVOKED)
        if now >= min(self.issuer.expires, member.expires):
            raise JoinRefusedError(Refusal.CLOSED)
        name = peer_text(member.peer)
        if name not in self.book.members and len(self.book.members) < limits.PEERS_MAX:
            entry = Admitted(member.slot, member.role)
            self._store(AdmissionBook({**self.book.members, name: entry}, self.book.revoked))
        return self.issuer.certify(member.peer, member.role, member.slot, now)

    def _free_slot(self) -> int:
        taken = {entry.slot for entry in self.book.members.values()} | set(self._taken())
        return next(slot for slot in itertools.count() if slot not in taken)

    def _store(self, book: AdmissionBook) -> None:
        self._save(book)
        self.book = book
