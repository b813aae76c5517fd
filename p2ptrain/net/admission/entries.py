"""A member's signed entry for a solved head. Anybody can pass it on, and it outlasts its author's membership.

0  64 the author's signature over `DOMAIN`, the swarm's id and the rest
64   … a `Signable` as msgpack

It is no message, so that a server can store it, and so that its summary holds in every stage of the swarm.
"""

import hashlib
from typing import Annotated

import msgspec
from msgspec import Meta, Struct

from p2ptrain.net.trust.certificates import MemberCertificate, Membership, check_former_member
from p2ptrain.net.trust.identity import Identity, verify
from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import Offence, RemoteProtocolError
from p2ptrain.protocol.messages import TAG_BYTES, Natural, ShortName, decode
from p2ptrain.protocol.summaries import Entry

DOMAIN = b"p2ptrain-head-entry-v1\0"
BYTES_MAX = limits.CERTIFICATE_BYTES_MAX + limits.KIB
SIGNATURE_BYTES = 64

Version = tuple[Natural, ShortName]
"""Orders an author's entries: by number, and then by a digest, so that all keep the same one of two."""


class Signable(Struct, frozen=True, array_like=True):
    """Fields may only be appended. The entry's tuned weights fit only the model of its `stage`."""

    number: Natural
    stage: Natural
    certificate: Annotated[bytes, Meta(max_length=limits.CERTIFICATE_BYTES_MAX)]
    entry: Entry


class SignedEntry(Struct, frozen=True):
    entry: Entry
    version: Version
    stage: int
    member: MemberCertificate
    raw: bytes


def sign(
    identity: Identity, membership: Membership, entry: Entry, number: int, stage: int = 1
) -> SignedEntry:
    data = msgspec.msgpack.encode(Signable(number, stage, membership.chain, entry))
    return read(membership, identity.sign(DOMAIN + membership.swarm + data) + data)


def read(membership: Membership, raw: bytes) -> SignedEntry:
    """Verify an entry for the swarm of this `membership`.

    Raises:
        RemoteProtocolError: it is too long, malformed or forged, or its author never was a member.
    """
    if len(raw) > BYTES_MAX:
        raise RemoteProtocolError(Offence.OVERSIZED, f"an entry of {len(raw)} bytes")
    signature, data = raw[:SIGNATURE_BYTES], raw[SIGNATURE_BYTES:]
    signed = decode(data, Signable, "an entry")
    member = check_former_member(membership.root, signed.certificate)
    is_signed = verify(member.peer, signature, DOMAIN + membership.swarm + data)
    if member.peer != signed.entry.author or not is_signed:
        raise RemoteProtocolError(Offence.FORGED, "an entry that its author did not sign")
    version = signed.number, hashlib.sha256(data).digest()[:TAG_BYTES]
    return SignedEntry(signed.entry, version, signed.stage, member, raw)
