"""Cheap stubs for cryptography, which would otherwise take nine tenths of the run time.

The TLS stub exchanges the real certificates in plain text, with the round trips and first byte of TLS 1.3.
The product still checks the chain and the pinned key, but possession of the key is assumed. Message
signatures are hashes. All computers share the results of parsing certificates and statements.

Certificates, the manifest, the swarm state, invites and join requests still use Ed25519. Runs with
`real=True` use no stubs.
"""

import asyncio
import hashlib
import ssl
import struct
from collections import OrderedDict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

import msgspec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from lab.whole.loop import VirtualLoop
from p2ptrain.net.admission import entries, succession
from p2ptrain.net.trust import certificates, tls
from p2ptrain.net.trust.certificates import CertificateChain, check_member, wall_clock
from p2ptrain.net.trust.identity import Identity
from p2ptrain.protocol.errors import RemoteProtocolError
from p2ptrain.protocol.messages import STATEMENTS
from p2ptrain.protocol.signed_envelope import Opener, StatementCache, remember
from p2ptrain.protocol.types import PeerId

_HEAD = struct.Struct(">BHH")
"""A TLS record header: type 22, version, length."""

NO_CHAIN = b""


class _Context(tls.PeerContext):
    """A context that records its certificates."""

    chain = NO_CHAIN
    root = b""

    def load_cert_chain(self, certfile: Any, keyfile: Any = None, password: Any = None) -> None:
        super().load_cert_chain(certfile, keyfile, password)
        with open(certfile) as file:
            parts = file.read().split("-----END CERTIFICATE-----")
        leaf, issuer = (ssl.PEM_cert_to_DER_cert(part.strip() + "\n" + _END) for part in parts[:2])
        self.chain = msgspec.msgpack.encode(CertificateChain(leaf, issuer))

    def load_verify_locations(self, cafile: Any = None, capath: Any = None, cadata: Any = None) -> None:
        super().load_verify_locations(cafile, capath, cadata)
        self.root = cadata


_END = "-----END CERTIFICATE-----"


class _Object(tls.PeerObject):
    """The `ssl_object` of a stubbed connection."""

    context: Any = None
    server_side: Any = False
    shown = NO_CHAIN

    def getpeercert(self, binary_form: bool = False) -> Any:
        return msgspec.msgpack.decode(self.shown, type=CertificateChain).leaf if self.shown else None

    def get_unverified_chain(self) -> list[bytes]:
        chain = msgspec.msgpack.decode(self.shown, type=CertificateChain)
        return [chain.leaf, chain.issuer]

    def prove(self) -> None:
        """Check the peer's chain as OpenSSL would, then apply the product's checks."""
        demands = self.context.verify_mode
        if demands != ssl.CERT_NONE and self.shown:
            try:
                check_member(self.context.root, self.shown, wall_clock())
            except RemoteProtocolError as error:
                raise ssl.SSLCertVerificationError(error.detail) from None
        self.peer = tls._proved_peer(self)


class _Handshake(asyncio.Protocol):
    """Runs the stub handshake, then hands the connection to the real protocol.

    The order is: client hello, server chain, client chain and application data.
    """

    def __init__(
        self,
        loop: VirtualLoop,
        protocol: Any,
        context: Any,
        waiter: Any,
        server_side: bool,
        name: Any,
        limit_s: Any,
    ) -> None:
        self._loop = loop
        self._protocol = protocol
        self._waiter = waiter
        self._transport: Any = None
        self._data = b""
        self._greeted = False
        self._limit_s = limit_s or 60.0
        self._timer: asyncio.TimerHandle | None = None
        self.object = _Object.__new__(_Object)
        self.object.context, self.object.server_side, self.object.dialled = context, server_side, name

    def connection_made(self, transport: Any) -> None:
        self._transport = transport
        self._timer = self._loop.call_later(self._limit_s, self._give_up)
        if not self.object.server_side:
            self._say(b"hello")

    def data_received(self, data: bytes) -> None:
        self._data += data
        while len(self._data) >= _HEAD.size and not self._done():
            kind, _, size = _HEAD.unpack_from(self._data)
            if kind != 22:
                self._fail(ssl.SSLError(1, "[SSL] record layer failure"))
                return
            if len(self._data) < _HEAD.size + size:
                return
            said = self._data[_HEAD.size : _HEAD.size + size]
            self._data = self._data[_HEAD.size + size :]
            self._hear(said)

    def eof_received(self) -> None:
        self._fail(ConnectionResetError("the connection ended during the handshake"))

    def connection_lost(self, error: BaseException | None) -> None:
        self._fail(error or ConnectionResetError("the connection ended during the handshake"))

    def _hear(self, said: bytes) -> None:
        server = self.object.server_side
        if server and not self._greeted:
            self._greeted = True
            self._say(self.object.context.chain)
            return
        self.object.shown = said
        try:
            self.object.prove()
        except ssl.SSLError as error:
            self._fail(error)
            return
        if not server:
            self._say(self.object.context.chain)
        self._finish()

    def _say(self, data: bytes) -> None:
        self._transport.write(_HEAD.pack(22, 0x0303, len(data)) + data)

    def _finish(self) -> None:
        transport, rest = self._transport, self._data
        self._settle()
        transport._extra.update(ssl_object=self.object, sslcontext=self.object.context)
        transport.set_protocol(self._protocol)
        self._protocol.connection_made(transport)
        if not self._waiter.done():
            self._waiter.set_result(None)
        if rest and not transport.is_closing():
            self._protocol.data_received(rest)

    def _fail(self, error: BaseException) -> None:
        if self._done():
            return
        self._settle()
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_exception(error)
        if self._transport is not None:
            self._transport.abort()

    def _give_up(self) -> None:
        self._fail(ConnectionAbortedError("SSL handshake is taking longer than it may"))

    def _done(self) -> bool:
        return self._timer is None

    def _settle(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None


def make_transport(loop: VirtualLoop) -> Callable[..., asyncio.Transport]:
    """Return a factory for stubbed TLS transports."""

    def make(
        rawsock: Any,
        protocol: Any,
        sslcontext: Any,
        waiter: Any = None,
        *,
        server_side: bool = False,
        server_hostname: str | None = None,
        extra: Any = None,
        server: Any = None,
        ssl_handshake_timeout: float | None = None,
        ssl_shutdown_timeout: float | None = None,
    ) -> asyncio.Transport:
        handshake = _Handshake(
            loop, protocol, sslcontext, waiter, server_side, server_hostname, ssl_handshake_timeout
        )
        transport = loop._make_socket_transport(rawsock, handshake, extra=extra, server=server)  # type: ignore[attr-defined]
        transport._extra["ssl_object"] = handshake.object
        return transport  # type: ignore[no-any-return]

    return make


def _tag(peer: PeerId, data: bytes) -> bytes:
    return 2 * hashlib.sha256(peer + data).digest()


def _sign(identity: Identity, data: bytes) -> bytes:
    return _tag(identity.peer, data)


def _verify(peer: PeerId, signature: bytes, data: bytes) -> bool:
    return _tag(peer, data) == signature


def _open_once(open_: Any) -> Any:
    """Share opened statements, as `Opener` allows in a simulation; other messages have one reader."""
    opened: StatementCache = OrderedDict()

    def once(opener: Opener, raw: bytes) -> Any:
        verified = opened.get(raw)
        if verified is None:
            verified = open_(opener, raw)
            if verified is not None and type(verified.message) in STATEMENTS:
                remember(opened, verified)
        return verified

    return once


@contextmanager
def cheap(loop: VirtualLoop) -> Iterator[None]:
    """Install the stubs for TLS and message signatures."""
    loop.tls = make_transport(loop)
    with (
        patch.object(tls, "PeerContext", _Context),
        patch.object(Identity, "sign", _sign),
        patch.object(certificates.SwarmVerifier, "verify", staticmethod(_verify)),
        patch.object(succession, "verify", _verify),
        patch.object(entries, "verify", _verify),
        patch.object(Opener, "_open", _open_once(Opener._open)),
    ):
        identity = Identity(Ed25519PrivateKey.from_private_bytes(bytes(32)))
        assert identity.sign(b"") == _tag(identity.peer, b""), "signatures are not stubbed"
        assert isinstance(tls.joining_context(), _Context), "TLS is not stubbed"
        yield
