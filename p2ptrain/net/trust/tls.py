"""Mutual TLS 1.3, and one rule more: the key that was proved must be the peer that is meant.

OpenSSL follows the chain to the swarm's root. The pin here compares the proved key with the peer that was
dialled, inside the handshake, before any application byte in either direction. OpenSSL is never told that
peer's name: it would send it in the clear (RFC 6066 3).
"""

import socket
import ssl
import sys
import tempfile
from collections.abc import Callable
from datetime import datetime
from pathlib import Path
from typing import Any, cast

from p2ptrain.net.trust.certificates import Membership, host_name, read_leaf
from p2ptrain.net.trust.identity import Identity
from p2ptrain.protocol.errors import P2PTrainError, RemoteProtocolError
from p2ptrain.protocol.types import PeerId


class OtherPeerError(ssl.SSLCertVerificationError):
    """A good certificate, but of another member."""


class PeerContext(ssl.SSLContext):
    """A TLS context that pins peers.

    refused: asked in every handshake about who proved its key,
    distrusted: and about the member that issued its certificate.
    """

    refused: Callable[[PeerId], bool]
    distrusted: Callable[[PeerId], bool]

    def wrap_bio(self, *args: Any, server_hostname: str | None = None, **more: Any) -> "PeerObject":  # type: ignore[override]
        """As ever, but the name stays here."""
        made = cast("PeerObject", super().wrap_bio(*args, **more))
        made.dialled = server_hostname
        return made

    def wrap_socket(  # type: ignore[override]
        self, sock: socket.socket, *, server_side: bool = False, server_hostname: str | None = None
    ) -> "PeerSocket":
        """Shake hands over a connected socket; the name stays here."""
        made = cast("PeerSocket", super().wrap_socket(sock, server_side, do_handshake_on_connect=False))
        made.dialled = server_hostname
        try:
            made.do_handshake()
        except OSError:
            made.close()
            raise
        return made


class PeerObject(ssl.SSLObject):
    """A TLS connection of asyncio; `peer` is who is at the other end, None: nobody proved anything."""

    peer: PeerId | None = None
    dialled: str | None = None

    @property
    def expires(self) -> datetime | None:
        """When the certificate of the other side does; None: it showed none."""
        certificate = self.getpeercert(binary_form=True)
        return read_leaf(certificate).expires if certificate else None

    def do_handshake(self) -> None:
        """Finish the handshake, or raise SSLCertVerificationError for the wrong peer."""
        super().do_handshake()
        self.peer = _proved_peer(self)


class PeerSocket(ssl.SSLSocket):
    """The same for blocking sockets: a context that skipped the pin here would be a trap."""

    peer: PeerId | None = None
    dialled: str | None = None

    def do_handshake(self, block: bool = False) -> None:
        """Finish the handshake, or raise SSLCertVerificationError for the wrong peer."""
        super().do_handshake(block)
        self.peer = _proved_peer(self)


PeerContext.sslobject_class = PeerObject
PeerContext.sslsocket_class = PeerSocket


def client_context(
    identity: Identity,
    membership: Membership,
    refused: Callable[[PeerId], bool],
    distrusted: Callable[[PeerId], bool] = lambda _: False,
) -> PeerContext:
    """Make the context for dialling members."""
    context = _context(ssl.PROTOCOL_TLS_CLIENT, refused, distrusted)
    context.verify_mode = ssl.CERT_REQUIRED
    _trust(context, membership.root)
    show(context, identity, membership)
    return context


def server_context(
    identity: Identity,
    membership: Membership,
    refused: Callable[[PeerId], bool],
    distrusted: Callable[[PeerId], bool] = lambda _: False,
    *,
    admits: bool,
) -> PeerContext:
    """Make the context for being dialled; `admits`: strangers get through too, to ask for admission."""
    context = _context(ssl.PROTOCOL_TLS_SERVER, refused, distrusted)
    let_strangers_in(context, admits)
    context.num_tickets = 0
    _trust(context, membership.root)
    show(context, identity, membership)
    return context


def joining_context() -> PeerContext:
    """Make the context for asking an issuer for admission: no root is known yet, the pin is all."""
    context = _context(ssl.PROTOCOL_TLS_CLIENT, lambda _: False, lambda _: False)
    context.verify_mode = ssl.CERT_NONE
    return context


def show(context: PeerContext, identity: Identity, membership: Membership) -> None:
    """Prove this identity in handshakes from now on; called again when the membership was renewed."""
    chain = "".join(ssl.DER_cert_to_PEM_cert(der) for der in (membership.leaf, membership.issuer))
    # OpenSSL reads keys from files only; mkstemp makes them 0600.
    handle, name = tempfile.mkstemp(prefix="p2ptrain-")
    try:
        with open(handle, "wb") as file:
            file.write(chain.encode() + identity.private_pem())
        context.load_cert_chain(name)
    finally:
        Path(name).unlink()


def let_strangers_in(context: PeerContext, admits: bool) -> None:
    """Decide for the handshakes to come whether a client needs a certificate."""
    context.verify_mode = ssl.CERT_OPTIONAL if admits else ssl.CERT_REQUIRED


def _context(
    protocol: int, refused: Callable[[PeerId], bool], distrusted: Callable[[PeerId], bool]
) -> PeerContext:
    if sys.version_info[:3] < (3, 11, 5):
        raise P2PTrainError(
            f"Python {sys.version.split()[0]} has a hole in its TLS (CVE-2023-40217)",
            "install Python 3.11.5 or newer",
        )
    context = PeerContext(protocol)
    context.check_hostname = False  # the pin does that
    context.refused = refused
    context.distrusted = distrusted
    context.minimum_version = context.maximum_version = ssl.TLSVersion.TLSv1_3
    context.set_alpn_protocols(["http/1.1"])
    return context


def _trust(context: PeerContext, root: bytes) -> None:
    context.verify_flags |= ssl.VerifyFlags.VERIFY_X509_STRICT
    context.load_verify_locations(cadata=root)


def _proved_peer(connection: PeerObject | PeerSocket) -> PeerId | None:
    """Return whose key the other side proved to hold, after all that OpenSSL demands."""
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
        raise OtherPeerError("another peer answers there")
    if context.refused(peer):
        raise ssl.SSLCertVerificationError("this peer is refused here")
    if member.issuer is not None and context.distrusted(member.issuer):
        raise ssl.SSLCertVerificationError("who issued its certificate was revoked")
    return peer
