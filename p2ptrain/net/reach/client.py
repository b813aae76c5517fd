"""What this node asks of others over HTTPS, by whatever way they are reached.

Small questions to members over HTTPS, with answers that cannot grow.

How this node dials: sessions that can reach peers and nothing else, and words for what went wrong.
"""

import asyncio
import contextlib
import errno
import os
import socket
import sys
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from contextlib import AbstractAsyncContextManager
from typing import NamedTuple, Protocol

import aiohttp
from aiohttp import web

from p2ptrain.net.addresses import Address, AddressBook, Path, Way, WayError
from p2ptrain.net.channel.link import CLOSE_S
from p2ptrain.net.reach.connector import LastPaths, PeerConnector
from p2ptrain.net.trust.certificates import HOST_SUFFIX, host_name
from p2ptrain.net.trust.tls import PeerContext
from p2ptrain.protocol.errors import Offence, P2PTrainError, RemoteProtocolError, UnreachableError
from p2ptrain.protocol.types import PeerId, Seconds

LOCAL_NETWORK_HINT = (
    "macOS 15 and later deny the local network to services: `p2ptrain start -d` in Terminal may use it"
)


def open_session(connector: PeerConnector) -> aiohttp.ClientSession:
    """Make a session that keeps nothing, decompresses nothing, and reaches peers only."""
    return aiohttp.ClientSession(
        connector=connector,
        cookie_jar=aiohttp.DummyCookieJar(),
        auto_decompress=False,
        skip_auto_headers=("User-Agent", "Accept-Encoding"),
        middlewares=(_peers_only,),
    )


def explain(error: BaseException) -> str:
    """Say why a connection failed, in words for the owner."""
    match error:
        case RemoteProtocolError():
            return error.detail
        case P2PTrainError():
            return error.message
        case aiohttp.ClientConnectorError(os_error=WayError() as cause):
            return str(cause)
        case aiohttp.ClientConnectorCertificateError(certificate_error=cause):
            return f"who answers there is not the peer that is meant ({_verdict(cause)})"
        case aiohttp.ClientConnectorSSLError():
            return "who answers there does not speak p2ptrain"
        case TimeoutError() | aiohttp.ClientConnectorError(errno=None):
            return "no answer"
        case aiohttp.WSServerHandshakeError(status=401 | 403):
            return "the peer turned this computer away"
        case aiohttp.WSServerHandshakeError(status=429):
            return "the peer wants to be called less often"
        case (
            aiohttp.ServerDisconnectedError() | aiohttp.ClientConnectionResetError() | aiohttp.ClientOSError()
        ) if _was_connected(error):
            return "the peer hung up at once: a certificate expired, or it turned this computer away"
        case aiohttp.ClientPayloadError():
            return "the connection was lost"
        case OSError(errno=errno.EHOSTUNREACH) if sys.platform == "darwin":
            return f"no route to it; {LOCAL_NETWORK_HINT}"
        case OSError(errno=int(number)):
            return os.strerror(number)
        case OSError():
            return str(error)
        case _:
            return "it does not answer as a peer would"


async def _peers_only(
    request: aiohttp.ClientRequest, handler: aiohttp.ClientHandlerType
) -> aiohttp.ClientResponse:
    """Refuse to be redirected elsewhere: an IP address in a link would bypass the book and the pin."""
    if request.url.scheme not in ("https", "wss") or not (request.url.host or "").endswith(HOST_SUFFIX):
        raise aiohttp.ClientError("redirected")
    return await handler(request)


def _was_connected(error: BaseException) -> bool:
    """In TLS 1.3 a refused client sees its handshake succeed, and then an end."""
    return not isinstance(error, aiohttp.ClientConnectorError)


def _verdict(cause: Exception) -> str:
    """Return OpenSSL's reason, or that of the pin."""
    return str(getattr(cause, "verify_message", "") or cause.args[-1])


ASK_S: Seconds = 10.0
"""One question and its answer, all addresses of the peer together (guess)."""

BODY_S: Seconds = 5.0
"""How long a question may take to arrive: all are small (guess)."""


class Asker(Protocol):
    """What a transport offers."""

    def request(
        self,
        method: str,
        peer: PeerId,
        path: str,
        headers: Mapping[str, str] | None = None,
        data: bytes | None = None,
    ) -> AbstractAsyncContextManager[aiohttp.ClientResponse]:
        """Ask a peer over HTTP."""
        ...


class Answer(NamedTuple):
    """What a member said: an HTTP status and the whole body."""

    status: int
    body: bytes


async def ask(
    asker: Asker,
    method: str,
    peer: PeerId,
    path: str,
    *,
    headers: Mapping[str, str] | None = None,
    data: bytes | None = None,
    bytes_max: int,
) -> Answer:
    """Ask a member one thing.

    Raises:
        UnreachableError: there was no answer.
        RemoteProtocolError: it answered with more than `bytes_max` bytes.
    """
    try:
        async with asyncio.timeout(ASK_S), asker.request(method, peer, path, headers, data) as response:
            body = bytearray()
            async for piece in response.content.iter_any():
                body += piece
                if len(body) > bytes_max:
                    raise RemoteProtocolError(Offence.OVERSIZED, f"more than {bytes_max} bytes of answer")
            return Answer(response.status, bytes(body))
    except (OSError, aiohttp.ClientError) as error:
        raise UnreachableError(explain(error)) from None


async def read_body(request: web.Request, bytes_max: int) -> bytes:
    """Read what a member sends.

    Raises:
        RemoteProtocolError: it is longer than `bytes_max`.
        HTTPRequestTimeout: it takes longer than `BODY_S`, which may be the line's fault.
    """
    body = bytearray()
    try:
        async with asyncio.timeout(BODY_S):
            async for piece in request.content.iter_any():
                body += piece
                if len(body) > bytes_max:
                    raise RemoteProtocolError(Offence.OVERSIZED, f"more than {bytes_max} bytes")
    except TimeoutError:
        raise web.HTTPRequestTimeout from None
    return bytes(body)


DIAL_S: Seconds = 45.0
"""Connection, TLS and the first answer, each through the queue of a full uplink."""

GET_TIMEOUT = aiohttp.ClientTimeout(total=None, connect=DIAL_S, sock_read=60.0)


class Client:
    """Connections to peers that others opened, for a request or a WebSocket.

    Args:
        book: where they are.
        context: whom this node trusts and what it shows.
        refused: says whether a peer was turned away.
        opened: told of every socket.

    ways: how peers are reached besides being dialled, in the order in which they are tried.
    """

    def __init__(
        self,
        book: AddressBook,
        context: PeerContext,
        refused: Callable[[PeerId], bool],
        opened: Callable[[socket.socket, Path], None],
    ) -> None:
        self.ways: list[Way] = []
        self._book = book
        self._context = context
        self._refused = refused
        self._opened = opened
        self._sessions: dict[bool, aiohttp.ClientSession] = {}
        self._connectors: list[PeerConnector] = []
        self._last = LastPaths()

    def open(self) -> None:
        """Be ready; an event loop runs."""
        for relayed in (True, False):
            connector = PeerConnector(
                self._book,
                self._context,
                ways=self.ways,
                opened=self._opened,
                last=self._last,
                relayed=relayed,
            )
            self._connectors.append(connector)
            self._sessions[relayed] = open_session(connector)

    async def close(self) -> None:
        """End all connections."""
        sessions = list(self._sessions.values())
        self._sessions.clear()
        for session in sessions:
            await session.close()

    def where(self, peer: PeerId) -> Address | None:
        """Return the address at which a peer was dialled last, and proved who it is."""
        path = self._last.of(peer)
        return path.address if path and path.way == "direct" else None

    def begin_anew(self, peer: PeerId) -> None:
        """Use no connection again that was made before: nobody would say for long that it is dead."""
        for connector in self._connectors:
            connector.drop_unused(peer)

    def cut_off(self, peer: PeerId) -> None:
        """End all connections to a peer."""
        for connector in self._connectors:
            connector.cut_off(peer)

    def leave_relays(self, peer: PeerId) -> None:
        """Use no relay to a peer any more, once what runs there has ended: there is a better way."""
        for connector in self._connectors:
            connector.leave_relays(peer)

    def request(
        self,
        method: str,
        peer: PeerId,
        path: str,
        headers: Mapping[str, str] | None = None,
        data: bytes | None = None,
    ) -> AbstractAsyncContextManager[aiohttp.ClientResponse]:
        """Ask a peer over HTTP.

        Raises:
            UnreachableError: this node is about to stop, or the peer was turned away.
        """
        url = f"https://{host_name(peer)}{path}"
        return self._session(peer).request(
            method, url, headers=headers, data=data, allow_redirects=False, timeout=GET_TIMEOUT
        )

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
        """Open a WebSocket to a peer; whoever asked for it closes it, and bounds the time.

        Args:
            peer: the other end.
            path: on its HTTP server.
            bytes_max: the largest message.
            heartbeat_s: a silent peer is asked after that long; None: never.
            protocols: subprotocols that this node speaks, the best first.
            autoping: answer pings out of sight.
            relayed: whether a relay will do.

        Raises:
            OSError, aiohttp.ClientError: see `explain`.
            UnreachableError: as `request`.
        """
        return await self._session(peer, relayed).ws_connect(
            f"https://{host_name(peer)}{path}",
            timeout=aiohttp.ClientWSTimeout(ws_close=CLOSE_S),
            heartbeat=heartbeat_s,
            protocols=protocols,
            autoping=autoping,
            max_msg_size=bytes_max + 1,  # aiohttp's is the first size that it refuses
            decode_text=False,
        )

    @contextlib.asynccontextmanager
    async def websocket(
        self, peer: PeerId, path: str, bytes_max: int, heartbeat_s: Seconds | None = None
    ) -> AsyncIterator[aiohttp.ClientWebSocketResponse[bool]]:
        """The same for as long as a block lasts."""
        async with asyncio.timeout(DIAL_S):
            websocket = await self.connect(peer, path, bytes_max, heartbeat_s=heartbeat_s)
        try:
            yield websocket
        finally:
            await websocket.close()

    def _session(self, peer: PeerId, relayed: bool = True) -> aiohttp.ClientSession:
        if not self._sessions:
            raise UnreachableError("this computer leaves")
        if self._refused(peer):  # a connection may stand since before that
            raise UnreachableError("this peer is refused here")
        return self._sessions[relayed]
