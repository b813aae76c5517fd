"""The HTTPS client for peers: sessions, size-limited requests and readable connection errors."""

import asyncio
import contextlib
import errno
import os
import socket
import sys
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from contextlib import AbstractAsyncContextManager
from functools import partial
from typing import NamedTuple, Protocol

import aiohttp
import msgspec
from aiohttp import web

from p2ptrain.net.address_book import AddressBook
from p2ptrain.net.addresses import Address
from p2ptrain.net.channel import versions
from p2ptrain.net.channel.link import CLOSE_S
from p2ptrain.net.channel.versions import OtherProtocolError, OtherProtocols
from p2ptrain.net.reach.connector import LastPaths, PeerConnector
from p2ptrain.net.routes import ConnectionPath, PeerRoute, RouteError
from p2ptrain.net.trust.certificates import HOST_SUFFIX, host_name
from p2ptrain.net.trust.tls import PeerContext
from p2ptrain.protocol.errors import Offence, P2PTrainError, RemoteProtocolError, UnreachableError
from p2ptrain.protocol.messages import decode
from p2ptrain.protocol.types import PeerId, Seconds, peer_from_text
from p2ptrain.protocol.version import PROTOCOL

TURNED_AWAY = "refused this computer"

LOCAL_NETWORK_HINT = (
    "macOS 15 and later block services from the local network: run `p2ptrain start -d` in Terminal"
)

REQUEST_S: Seconds = 10.0
"""Timeout for a small request, across all of the peer's addresses (guess)."""

BODY_S: Seconds = 5.0
"""Timeout for receiving a small request body (guess)."""

DIAL_S: Seconds = 45.0
"""Time for TCP, TLS and the first reply, each queued behind a saturated uplink."""

GET_TIMEOUT = aiohttp.ClientTimeout(total=None, connect=DIAL_S, sock_read=60.0)

CONNECTION_ERRORS = (OSError, aiohttp.ClientError, P2PTrainError)
"""What a request to a peer can raise. `explain` describes them."""

Headers = Mapping[str, str] | None
PendingResponse = AbstractAsyncContextManager[aiohttp.ClientResponse]


def open_session(
    connector: PeerConnector, saw: Callable[[PeerId, int], None] = lambda *_: None
) -> aiohttp.ClientSession:
    """Create a session that reaches only peers, without cookies or decompression.

    It tells `saw` the number of each peer's protocol, and raises OtherProtocolError if that differs.
    """
    return aiohttp.ClientSession(
        connector=connector,
        cookie_jar=aiohttp.DummyCookieJar(),
        auto_decompress=False,
        skip_auto_headers=("User-Agent", "Accept-Encoding"),
        middlewares=(_peers_only, partial(_same_protocol, saw)),
    )


def is_refusal(error: BaseException) -> bool:
    """Return whether a peer has answered, and has not let this node in."""
    if isinstance(error, aiohttp.WSServerHandshakeError):
        return error.status in (401, 403)
    # In TLS 1.3, a rejected client sees a successful handshake followed by a disconnect.
    hung_up = aiohttp.ServerDisconnectedError, aiohttp.ClientConnectionResetError, aiohttp.ClientOSError
    return isinstance(error, hung_up) and not isinstance(error, aiohttp.ClientConnectorError)


def explain(error: BaseException) -> str:
    """Describe a connection failure for the user."""
    match error:
        case RemoteProtocolError():
            return error.detail
        case P2PTrainError():
            return error.message
        case OtherProtocolError():
            return str(error)
        case aiohttp.ClientConnectorError(os_error=RouteError() as cause):
            return str(cause)
        case aiohttp.ClientConnectorCertificateError(certificate_error=cause):
            return f"the computer at that address is not the expected peer ({_verify_message(cause)})"
        case aiohttp.ClientConnectorSSLError():
            return "the program at that address does not speak p2ptrain"
        case TimeoutError() | aiohttp.ClientConnectorError(errno=None):
            return "no answer"
        case aiohttp.WSServerHandshakeError() if is_refusal(error):
            return f"the peer {TURNED_AWAY}"
        case aiohttp.WSServerHandshakeError(status=429):
            return "the peer reports too many connection attempts"
        case _ if is_refusal(error):
            return f"the peer hung up at once: a certificate expired, or it {TURNED_AWAY}"
        case aiohttp.ClientPayloadError():
            return "the connection was lost"
        case OSError(errno=errno.EHOSTUNREACH) if sys.platform == "darwin":
            return f"no route to it; {LOCAL_NETWORK_HINT}"
        case aiohttp.ClientConnectorError():
            return _system_message(error.os_error)
        case OSError():
            return _system_message(error)
        case _:
            return "its reply is not from a p2ptrain peer"


def _system_message(error: OSError) -> str:
    """Return the system's words for an error. On Windows, `errno` is EINVAL for most of the network's."""
    if isinstance(error, ConnectionRefusedError):
        return "Connection refused"
    if getattr(error, "winerror", None) and error.strerror:
        return error.strerror
    return os.strerror(error.errno) if isinstance(error.errno, int) else str(error)


async def _peers_only(
    request: aiohttp.ClientRequest, handler: aiohttp.ClientHandlerType
) -> aiohttp.ClientResponse:
    """Reject redirects to other hosts, which would bypass the address book and the pin."""
    if request.url.scheme not in ("https", "wss") or not (request.url.host or "").endswith(HOST_SUFFIX):
        raise aiohttp.ClientError("redirected")
    return await handler(request)


async def _same_protocol(
    saw: Callable[[PeerId, int], None], request: aiohttp.ClientRequest, handler: aiohttp.ClientHandlerType
) -> aiohttp.ClientResponse:
    url = request.url
    request.url = url.with_path(versions.numbered(url.raw_path), encoded=True, keep_query=True)
    response = await handler(request)
    protocol = versions.of_reply(response)
    saw(peer_from_text((url.host or "").removesuffix(HOST_SUFFIX)), protocol)
    if protocol != PROTOCOL:
        response.close()
        raise OtherProtocolError(protocol)
    return response


def _verify_message(cause: Exception) -> str:
    """Return OpenSSL's reason, or that of the pin."""
    return str(getattr(cause, "verify_message", "") or cause.args[-1])


class Requester(Protocol):
    """The part of the transport that sends requests."""

    def request(
        self, method: str, peer: PeerId, path: str, headers: Headers = None, data: bytes | None = None
    ) -> PendingResponse:
        """Send an HTTP request to a peer."""


class HttpReply(NamedTuple):
    status: int
    body: bytes


async def ask(
    requester: Requester,
    method: str,
    peer: PeerId,
    path: str,
    *,
    headers: Headers = None,
    data: bytes | None = None,
    bytes_max: int,
) -> HttpReply:
    """Send a small request to a member and read the whole reply.

    Raises:
        UnreachableError: the peer did not reply.
        RemoteProtocolError: the reply exceeds `bytes_max`.
    """
    try:
        async with (
            asyncio.timeout(REQUEST_S),
            requester.request(method, peer, path, headers, data) as response,
        ):
            return HttpReply(response.status, await read_limited(response.content, bytes_max))
    except (OSError, aiohttp.ClientError) as error:
        raise UnreachableError(explain(error)) from error


async def ask_once(
    connector: PeerConnector,
    peer: PeerId,
    path: str,
    bytes_max: int,
    data: bytes | None = None,
    method: str = "POST",
) -> HttpReply:
    """Send a GET, or `data` by `method`, and close the connector. The caller sets the timeout."""
    method, url = "GET" if data is None else method, f"https://{host_name(peer)}{path}"
    async with (
        open_session(connector) as session,
        session.request(method, url, data=data, allow_redirects=False) as response,
    ):
        return HttpReply(response.status, await read_limited(response.content, bytes_max))


def reply_with(message: object) -> web.Response:
    return web.Response(body=msgspec.msgpack.encode(message))


async def read_message[T](request: web.Request, kind: type[T], bytes_max: int) -> T:
    """Read and decode a request body, or reply with 400."""
    try:
        return decode(await read_body(request, bytes_max), kind)
    except RemoteProtocolError:
        raise web.HTTPBadRequest from None


async def read_body(request: web.Request, bytes_max: int) -> bytes:
    """Read a request body like `read_limited`. A slow one gets a 408, since the link may be at fault."""
    try:
        async with asyncio.timeout(BODY_S):
            return await read_limited(request.content, bytes_max)
    except TimeoutError:
        raise web.HTTPRequestTimeout from None


async def read_limited(content: aiohttp.StreamReader, bytes_max: int) -> bytes:
    """Read a whole body. Raises RemoteProtocolError as soon as it exceeds `bytes_max`."""
    body = bytearray()
    async for piece in content.iter_any():
        body += piece
        if len(body) > bytes_max:
            raise RemoteProtocolError(Offence.OVERSIZED, f"it sent more than {bytes_max} bytes")
    return bytes(body)


class PeerClient:
    """Opens requests and WebSockets to peers.

    `opened` is called with every socket.

    Attributes:
        fallbacks: the routes to try after direct dialling, in order.
        connected: called with the peer and the path of every new connection.
        other_protocols: learns from every reply.
    """

    def __init__(
        self,
        book: AddressBook,
        context: PeerContext,
        refused: Callable[[PeerId], bool],
        opened: Callable[[socket.socket, ConnectionPath], None],
    ) -> None:
        self.fallbacks: list[PeerRoute] = []
        self.connected: Callable[[PeerId, ConnectionPath], None] = lambda *_: None
        self.other_protocols = OtherProtocols()
        self._book = book
        self._context = context
        self._refused = refused
        self._opened = opened
        self._sessions: dict[bool, aiohttp.ClientSession] = {}
        self._connectors: list[PeerConnector] = []
        self._last = LastPaths()

    def open(self) -> None:
        """Create the sessions. Needs a running event loop."""
        for relayed in (True, False):
            connector = PeerConnector(
                self._book,
                self._context,
                fallbacks=self.fallbacks,
                opened=self._opened,
                last=self._last,
                relayed=relayed,
                connected=lambda peer, path: self.connected(peer, path),
            )
            self._connectors.append(connector)
            self._sessions[relayed] = open_session(connector, self.other_protocols.saw)

    async def close(self) -> None:
        sessions = list(self._sessions.values())
        self._sessions.clear()
        for session in sessions:
            await session.close()

    def where(self, peer: PeerId) -> Address | None:
        """Return the address at which a peer was last dialled and authenticated."""
        path = self._last.of(peer)
        return path.address if path and path.route == "direct" else None

    def on_accepted(self, peer: PeerId, path: ConnectionPath) -> None:
        """Learn from a connection that the peer has opened which route to try first in return."""
        last = self._last.of(peer)
        if path.route == "punched" or (path.is_relayed and last is None):
            self._last.remember(peer, path)
        elif not path.is_relayed and last is not None and last.is_relayed:
            self._last.forget(peer)

    def idle_since(self, peer: PeerId) -> list[Seconds]:
        """Return when each connection that `request` could reuse was last used, the next one first."""
        return self._connectors[0].idle_since(peer)

    def relayed_paths(self) -> dict[PeerId, ConnectionPath]:
        """Return the peers to which this node has opened a relayed connection, each with its path."""
        return self._connectors[0].relayed_paths() if self._connectors else {}

    def drop_idle(self, peer: PeerId, keep: int = 0) -> None:
        """Drop a peer's idle connections, which may have died unnoticed, except the `keep` used last."""
        for connector in self._connectors:
            connector.drop_idle(peer, keep)

    def cut_off(self, peer: PeerId) -> None:
        """End all connections to a peer."""
        for connector in self._connectors:
            connector.cut_off(peer)

    def leave_relays(self, peer: PeerId) -> None:
        """Close a peer's relayed connections once their current requests finish."""
        for connector in self._connectors:
            connector.leave_relays(peer)

    def request(
        self, method: str, peer: PeerId, path: str, headers: Headers = None, data: bytes | None = None
    ) -> PendingResponse:
        """Send an HTTP request. Raises UnreachableError if this node is stopping or refuses the peer."""
        url = f"https://{host_name(peer)}{path}"
        return self._session(peer).request(
            method, url, headers=headers, data=data, allow_redirects=False, timeout=GET_TIMEOUT
        )

    def request_unrelayed(self, peer: PeerId, path: str) -> PendingResponse:
        """Send a GET by any route but a relay. Raises as `request` does."""
        url = f"https://{host_name(peer)}{path}"
        return self._session(peer, relayed=False).get(url, allow_redirects=False, timeout=GET_TIMEOUT)

    async def connect(
        self,
        peer: PeerId,
        path: str,
        bytes_max: int,
        *,
        heartbeat_s: Seconds | None = None,
        protocols: Iterable[str] = (),
        autoping: bool = True,
        relayed: bool = True,
    ) -> aiohttp.ClientWebSocketResponse[bool]:
        """Open a WebSocket for messages up to `bytes_max`. The caller sets the timeout and closes it.

        `relayed` allows a relayed connection. The other options are aiohttp's.

        Raises:
            OSError, aiohttp.ClientError: see `explain`.
            UnreachableError: see `request`.
        """
        return await self._session(peer, relayed).ws_connect(
            f"https://{host_name(peer)}{path}",
            timeout=aiohttp.ClientWSTimeout(ws_close=CLOSE_S),
            heartbeat=heartbeat_s,
            protocols=protocols,
            autoping=autoping,
            max_msg_size=bytes_max + 1,  # aiohttp's limit is exclusive
            decode_text=False,
        )

    @contextlib.asynccontextmanager
    async def websocket(
        self, peer: PeerId, path: str, bytes_max: int, heartbeat_s: Seconds | None = None
    ) -> AsyncIterator[aiohttp.ClientWebSocketResponse[bool]]:
        """Keep a WebSocket open for the duration of a block."""
        async with asyncio.timeout(DIAL_S):
            websocket = await self.connect(peer, path, bytes_max, heartbeat_s=heartbeat_s)
        try:
            yield websocket
        finally:
            await websocket.close()

    def _session(self, peer: PeerId, relayed: bool = True) -> aiohttp.ClientSession:
        if not self._sessions:
            raise UnreachableError("this computer is leaving")
        if self._refused(peer):  # a pooled connection may predate the refusal
            raise UnreachableError("this peer is refused here")
        return self._sessions[relayed]
