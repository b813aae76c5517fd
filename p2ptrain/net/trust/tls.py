"""Mutual TLS 1.3 with key pinning.

OpenSSL verifies the chain up to the swarm's root. The pin then compares the authenticated key with the
dialled peer, during the handshake and before any application data. OpenSSL never sees the peer's name,
because it would send it in the clear (RFC 6066 3).

A listener shows its certificate before it has seen the caller's. So the caller sends a *knock* as the server
name: a random number, and its HMAC under the swarm's root key or under the id that an invite names. Whoever
does not knock gets a certificate that is thrown away when the daemon stops.
"""

import hmac
import os
import socket
import ssl
import tempfile
from collections.abc import Callable
from datetime import datetime
from functools import cached_property
from pathlib import Path
from typing import Any, cast

from p2ptrain.net.trust.authority import Root
from p2ptrain.net.trust.certificates import (
    MemberCertificate,
    Membership,
    Role,
    host_name,
    read_leaf,
    wall_clock,
)
from p2ptrain.net.trust.identity import Identity
from p2ptrain.protocol.errors import RemoteProtocolError
from p2ptrain.protocol.types import PeerId
from p2ptrain.system import portable

PeerTest = Callable[[PeerId], bool]
CertificateTest = Callable[[MemberCertificate], bool]

KNOCK_BYTES = 12
"""Of each half. In hex, both fit one label of a host name."""


class OtherPeerError(ssl.SSLCertVerificationError):
    """The certificate is valid but belongs to another member, `peer`. `chain` has its certificates."""

    peer: PeerId
    chain: list[bytes]


class PeerContext(ssl.SSLContext):
    """A TLS context that pins peers. A handshake fails for a `refused` peer or a `void` certificate.

    secrets: a caller knocks with the first, or else with the name that it dials. A listener takes any.
    """

    refused: PeerTest
    void: CertificateTest
    secrets: tuple[bytes, ...] = ()

    @cached_property
    def disguise(self) -> PeerContext:
        """What a caller meets that has not knocked. It accepts nobody."""
        identity = Identity.create()
        return server_context(identity, throwaway_membership(identity), lambda _: True, admits=False)

    def _knock(self, dialled: str | None) -> str | None:
        return dialled and knock(self.secrets[0] if self.secrets else dialled.encode())

    def wrap_bio(self, *args: Any, server_hostname: str | None = None, **more: Any) -> PeerObject:  # type: ignore[override]
        """Wrap as usual, but give OpenSSL a knock in place of the host name."""
        more["server_hostname"] = self._knock(server_hostname)
        wrapped = cast("PeerObject", super().wrap_bio(*args, **more))
        wrapped.dialled = server_hostname
        return wrapped

    def wrap_socket(  # type: ignore[override]
        self, sock: socket.socket, *, server_side: bool = False, server_hostname: str | None = None
    ) -> PeerSocket:
        """Perform the handshake on a connected socket, keeping the host name from OpenSSL."""
        wrapped = cast(
            "PeerSocket",
            super().wrap_socket(sock, server_side, False, server_hostname=self._knock(server_hostname)),
        )
        wrapped.dialled = server_hostname
        try:
            wrapped.do_handshake()
        except OSError:
            wrapped.close()
            raise
        return wrapped


class PeerObject(ssl.SSLObject):
    """An asyncio TLS connection. `peer` is the authenticated member, if any."""

    peer: PeerId | None = None
    dialled: str | None = None

    @property
    def expires(self) -> datetime | None:
        """When the peer's certificate expires, or None if it presented none."""
        certificate = self.getpeercert(binary_form=True)
        return read_leaf(certificate).expires if certificate else None

    def do_handshake(self) -> None:
        """Finish the handshake, or raise SSLCertVerificationError for the wrong peer."""
        super().do_handshake()
        self.peer = _proved_peer(self)


class PeerSocket(ssl.SSLSocket):
    """A blocking TLS connection, so that no use of the context can bypass the pin."""

    peer: PeerId | None = None
    dialled: str | None = None

    def do_handshake(self, block: bool = False) -> None:
        """Finish the handshake, or raise SSLCertVerificationError for the wrong peer."""
        super().do_handshake(block)
        self.peer = _proved_peer(self)


PeerContext.sslobject_class = PeerObject
PeerContext.sslsocket_class = PeerSocket


def client_context(
    identity: Identity, membership: Membership, refused: PeerTest, void: CertificateTest = lambda _: False
) -> PeerContext:
    """Create the context for dialling members."""
    context = _context(ssl.PROTOCOL_TLS_CLIENT, refused, void)
    context.verify_mode = ssl.CERT_REQUIRED
    context.secrets = (membership.root_key,)
    return _as_member(context, identity, membership)


def server_context(
    identity: Identity,
    membership: Membership,
    refused: PeerTest,
    void: CertificateTest = lambda _: False,
    *,
    admits: bool,
) -> PeerContext:
    """Create the context for accepting connections. With `admits`, non-members may connect too."""
    context = _context(ssl.PROTOCOL_TLS_SERVER, refused, void)
    allow_non_members(context, admits)
    context.num_tickets = 0
    context.secrets = membership.root_key, host_name(identity.peer).encode()
    context.sni_callback = _check_knock
    return _as_member(context, identity, membership)


def joining_context(root_key: bytes = b"") -> PeerContext:
    """Create the context for a non-member. It has no root certificate, so it relies on the pin alone.

    With the swarm's `root_key`, every member takes its knock.
    """
    context = _context(ssl.PROTOCOL_TLS_CLIENT, lambda _: False, lambda _: False)
    context.verify_mode = ssl.CERT_NONE
    context.secrets = (root_key,) if root_key else ()
    return context


def present(context: PeerContext, identity: Identity, membership: Membership) -> None:
    """Present these certificates in future handshakes."""
    chain = "".join(ssl.DER_cert_to_PEM_cert(der) for der in (membership.leaf, membership.issuer))
    # OpenSSL reads keys from files only; mkstemp makes them 0600.
    handle, name = tempfile.mkstemp(prefix="p2ptrain-")
    try:
        with open(handle, "wb") as file:
            file.write(chain.encode() + identity.private_pem())
        context.load_cert_chain(name)
    finally:
        portable.retry_while_locked(Path(name).unlink)


def allow_non_members(context: PeerContext, admits: bool) -> None:
    """Set whether future clients may connect without a certificate."""
    context.verify_mode = ssl.CERT_OPTIONAL if admits else ssl.CERT_REQUIRED


def throwaway_membership(identity: Identity) -> Membership:
    """Return certificates for a key that has no swarm. A root that is thrown away signs them."""
    now = wall_clock()
    return Root.create(now).appoint(now).certify(identity.peer, Role.MEMBER, 0, now)


def knock(secret: bytes) -> str:
    return _signed(secret, os.urandom(KNOCK_BYTES).hex())


def _signed(secret: bytes, nonce: str) -> str:
    return nonce + hmac.digest(secret, b"p2ptrain knock " + nonce.encode(), "sha256")[:KNOCK_BYTES].hex()


def _check_knock(
    connection: ssl.SSLObject | ssl.SSLSocket, name: str | None, context: ssl.SSLContext
) -> None:
    assert isinstance(context, PeerContext)
    given = name or ""
    expected = (_signed(one, given[: 2 * KNOCK_BYTES]) for one in context.secrets)
    if not any(hmac.compare_digest(one.encode(), given.encode()) for one in expected):
        connection.context = context.disguise


def _context(protocol: int, refused: PeerTest, void: CertificateTest) -> PeerContext:
    context = PeerContext(protocol)
    context.check_hostname = False  # the pin does that
    context.refused = refused
    context.void = void
    context.minimum_version = context.maximum_version = ssl.TLSVersion.TLSv1_3
    context.set_alpn_protocols(["http/1.1"])
    return context


def _as_member(context: PeerContext, identity: Identity, membership: Membership) -> PeerContext:
    context.verify_flags |= ssl.VerifyFlags.VERIFY_X509_STRICT
    context.load_verify_locations(cadata=membership.root)
    present(context, identity, membership)
    return context


def _proved_peer(connection: PeerObject | PeerSocket) -> PeerId | None:
    """Check the pin after OpenSSL's own checks, and return the authenticated peer."""
    context = connection.context
    assert isinstance(context, PeerContext)
    certificate = connection.getpeercert(binary_form=True)
    if certificate is None:
        if connection.server_side and context.verify_mode == ssl.CERT_OPTIONAL:
            return None
        raise ssl.SSLCertVerificationError("no certificate")
    try:
        member = read_leaf(certificate)
    except RemoteProtocolError as error:
        raise ssl.SSLCertVerificationError(error.detail) from None
    peer = member.peer
    if not connection.server_side and connection.dialled != host_name(peer):
        mismatch = OtherPeerError("another peer answers there")
        mismatch.peer, mismatch.chain = peer, connection.get_unverified_chain()
        raise mismatch
    if context.refused(peer):
        raise ssl.SSLCertVerificationError("this peer is refused here")
    if context.void(member):
        raise ssl.SSLCertVerificationError("the member that admitted it was revoked")
    return peer
