"""Who has been removed from a swarm, and which of the certificates that they signed still hold.

A revoked member is refused everywhere, so it cannot get the swarm's state, which also says more than it may
know. The root therefore signs the list apart, and that is all that a revoked member is sent.
"""

from functools import cached_property
from typing import Annotated

import msgspec
from msgspec import Meta, Struct

from p2ptrain.net.trust.authority import Root
from p2ptrain.net.trust.certificates import MemberCertificate
from p2ptrain.net.trust.identity import verify
from p2ptrain.protocol.errors import Offence, RemoteProtocolError
from p2ptrain.protocol.messages import Key, Natural, decode
from p2ptrain.protocol.types import PeerId

DOMAIN = b"p2ptrain-revocations-v1\0"

REVOKED_PEERS_MAX = 1024
"""A tenth of the largest swarm (guess)."""

RETIRED_MAX = 32
"""Twice the issuers that a swarm can have. An entry matters for one certificate's life."""

SIGNATURE_BYTES = 64


class Retired(Struct, frozen=True, array_like=True):
    """A revoked issuer whose members stay. Its certificates hold if they end by the Unix time `until`.

    Whoever has its key can date a certificate back, so this is not for an issuer that was broken into.
    """

    peer: Key
    until: Natural


RevokedPeers = Annotated[tuple[Key, ...], Meta(max_length=REVOKED_PEERS_MAX)]
RetiredIssuers = Annotated[tuple[Retired, ...], Meta(max_length=RETIRED_MAX)]


class Revocations(Struct, frozen=True, array_like=True, dict=True):
    """`version` is that of the swarm state which has these lists."""

    version: Natural = 0
    peers: RevokedPeers = ()
    retired: RetiredIssuers = ()

    @cached_property
    def revoked(self) -> frozenset[PeerId]:
        return frozenset(map(PeerId, self.peers))

    def voids(self, member: MemberCertificate) -> bool:
        """Return whether a certificate has fallen with the member that signed it."""
        if member.issuer not in self.revoked:
            return False
        ends = member.expires.timestamp()
        return not any(one.peer == member.issuer and ends <= one.until for one in self.retired)

    def removes(self, member: MemberCertificate) -> bool:
        return member.peer in self.revoked or self.voids(member)


def signature_of(root: Root, revocations: Revocations) -> bytes:
    return root.sign(DOMAIN + msgspec.msgpack.encode(revocations))


def read_revocations(root_key: bytes, raw: bytes) -> Revocations:
    """Verify and decode a signature and the lists after it. Empty bytes stand for empty lists.

    Raises:
        RemoteProtocolError: they are forged or malformed.
    """
    if not raw:
        return Revocations()
    signature, data = raw[:SIGNATURE_BYTES], raw[SIGNATURE_BYTES:]
    if not verify(root_key, signature, DOMAIN + data):
        raise RemoteProtocolError(Offence.FORGED, "revocations that the root did not sign")
    return decode(data, Revocations, "the revocations")
