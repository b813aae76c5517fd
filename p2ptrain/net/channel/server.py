"""The listening side: connection limits, TLS handshakes, the HTTP server and helpers for its handlers."""

import asyncio
import contextlib
import errno
import ipaddress
import logging
import socket
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Any
from weakref import WeakKeyDictionary

from aiohttp import web
from aiohttp.http import HttpProcessingError
from aiohttp.typedefs import Handler, Middleware

from p2ptrain.net.addresses import WEB_PORTS, family_of, plain_host
from p2ptrain.net.channel import versions
from p2ptrain.net.channel.link import CLOSE_S
from p2ptrain.net.channel.preamble import Arrivals, read_preamble
from p2ptrain.net.channel.sockets import close_on_error, cut, extra
from p2ptrain.net.event_loop import Background, loop_time
from p2ptrain.net.routes import ConnectionPath
from p2ptrain.net.trust.tls import PeerContext, PeerObject
from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.protocol.rate_limit import Buckets
from p2ptrain.protocol.types import PeerId, Seconds
from p2ptrain.protocol.version import PROTOCOL

HANDSHAKES_MAX = 32
"""Concurrent TLS handshakes. Each takes 0.3 MB (measured), ten times as much as the bare connection."""

SLOW_S: Seconds = 1.0
"""More than two round trips around the world plus a slow computer's processing (guess)."""

SLOT_POLL_S: Seconds = 0.02
"""How often a waiting connection checks for a free handshake slot."""

CONNECTIONS_MAX = 1024
"""A server of 64 members has up to twelve with each: messages, a reservation, eight calls and two pieces."""

UNAUTHENTICATED_MAX = 256
"""So many of those may be unauthenticated, which bounds what strangers can cost."""

CONNECTIONS_PER_ADDRESS_MAX = 64
"""Counts unauthenticated connections only."""

CONNECTIONS_PER_PEER_MAX = 32
"""Enough for a member that reconnects; beyond it the oldest is cut. All non-members count as one peer."""

HANDSHAKE_S: Seconds = 25.0
"""From accepting a connection to the end of its TLS handshake."""

HANDSHAKE_MIN_S: Seconds = 0.1
"""For a handshake that starts at the deadline: asyncio requires a positive timeout."""

STRANGER_S: Seconds = 20.0
"""How long a non-member may stay connected. Joining takes one request."""

EXHAUSTED_S: Seconds = 0.1
"""Delay after the system runs out of sockets."""

SHUTDOWN_S: Seconds = 1.0
"""Timeout for ending TLS gracefully, and for running requests when this node stops."""

JOIN_PATH = "/join"
JOIN_REQUEST_PATH = "/knock"
REMOVAL_PATH = "/removal"
PUBLIC_PATHS = (JOIN_PATH, JOIN_REQUEST_PATH, REMOVAL_PATH)
"""The only paths open to non-members."""

IDLE_S: Seconds = 15.0
"""Timeout for idle connections. aiohttp's default is an hour."""

RESPONSE_S: Seconds = 15.0
"""How long a peer may take to read a response. All are small except streamed ones, which are exempt."""

_PEER = web.RequestKey("peer", bytes)

http_logger = logging.getLogger("p2ptrain.net.http")

PEER_ERRORS = (HttpProcessingError, ConnectionError, UnicodeError)
"""Malformed requests, lost connections, and invalid text in a header that aiohttp echoes."""


class Handshakes:
    """Tracks unauthenticated connections. When slots run out, slow ones make room for new ones."""

    def __init__(self) -> None:
        self._unauthenticated: dict[socket.socket, None] = {}
        self._handshaking: dict[socket.socket, Seconds] = {}

    @property
    def is_full(self) -> bool:
        return len(self._unauthenticated) >= UNAUTHENTICATED_MAX

    @contextlib.contextmanager
    def watch(self, connection: socket.socket) -> Iterator[None]:
        """Count a connection as unauthenticated for the duration of the block."""
        self._unauthenticated[connection] = None
        try:
            yield
        finally:
            self._unauthenticated.pop(connection, None)
            self._handshaking.pop(connection, None)

    async def acquire_slot(self, connection: socket.socket) -> None:
        """Wait for a handshake slot, cutting slow handshakes. The caller sets the timeout."""
        while len(self._handshaking) >= HANDSHAKES_MAX:
            oldest, since = next(iter(self._handshaking.items()))
            if loop_time() - since > SLOW_S:
                cut(oldest)
            await asyncio.sleep(SLOT_POLL_S)
        self._handshaking[connection] = loop_time()

    def make_room(self) -> bool:
        """Cut the oldest unauthenticated connection. Return False if there is none."""
        oldest = next(iter(self._unauthenticated), None)
        if oldest is None:
            return False
        del self._unauthenticated[oldest]
        cut(oldest)
        return True


class Listener:
    """Accepts connections and hands them to an HTTP server after the TLS handshake.

    Args:
        opened: called with every socket, and with its path if it was adopted.
        arrivals: receives the connections that start with a preamble instead of TLS.
    """

    def __init__(
        self,
        server: web.Server,
        context: PeerContext,
        opened: Callable[[socket.socket, ConnectionPath | None], None],
        arrivals: Arrivals,
    ) -> None:
        self._server = server
        self._context = context
        self._opened = opened
        self._arrivals = arrivals
        self._socket: socket.socket | None = None
        # Whose quota each counts against: first an address, then a peer (None for non-members).
        self._open: dict[socket.socket, str | PeerId | None] = {}
        self._relayed: WeakKeyDictionary[socket.socket, ConnectionPath] = WeakKeyDictionary()
        self._handshakes = Handshakes()
        self._background = Background()

    @property
    def port(self) -> int:
        """The TCP port; 0 while not listening."""
        return int(self._socket.getsockname()[1]) if self._socket else 0

    def start(self, host: str, port: int) -> None:
        """Start listening. See `Transport.start` for arguments and errors."""
        self._socket = listening_socket(host, port)
        self._socket.setblocking(False)
        self._accepting = self._background.start(self._accept(self._socket))

    async def close(self) -> None:
        """Stop accepting, and drop unfinished handshakes."""
        if self._socket:
            with contextlib.suppress(NotImplementedError):  # Windows
                asyncio.get_running_loop().remove_reader(self._socket)
            await asyncio.sleep(0)  # cancelling now would leak a socket that was just accepted
            self._accepting.cancel()
            await asyncio.sleep(0)  # its task must have started in order to close it
        await self._background.cancel()
        if self._socket:
            self._socket.close()
            self._socket = None

    def cut_off(self, peer: PeerId) -> None:
        """End all connections with a member."""
        for connection, other in self._open.items():
            if other == peer:
                cut(connection)

    def relayed_paths(self) -> dict[PeerId, ConnectionPath]:
        """Return the members that have opened a relayed connection, each with its path."""
        found = ((self._open.get(one), path) for one, path in self._relayed.items() if one.fileno() != -1)
        return {PeerId(peer): path for peer, path in found if isinstance(peer, bytes)}

    def adopt(self, connection: socket.socket, path: ConnectionPath) -> None:
        """Take over a connected, non-blocking socket that this node dialled, and act as its server."""
        if self._admit(connection, str(path.relay or path.address), path):
            if path.is_relayed:
                self._relayed[connection] = path
            self._background.start(self._serve(connection, HANDSHAKE_S))

    async def _accept(self, listening: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        while True:
            try:
                connection, where = await loop.sock_accept(listening)
            except OSError:
                await asyncio.sleep(EXHAUSTED_S)
                continue
            if not where:  # macOS, if the peer disconnected at once
                connection.close()
            elif self._admit(connection, _quota_key(plain_host(where[0]))):
                self._background.start(self._dispatch(connection))
            await asyncio.sleep(0)  # accepting from a backlog never yields, so none of it could be evicted

    def _admit(self, connection: socket.socket, host: str, path: ConnectionPath | None = None) -> bool:
        """Count a connection, or close it if there are too many."""
        self._open = {one: name for one, name in self._open.items() if one.fileno() != -1}
        is_full = len(self._open) >= CONNECTIONS_MAX or self._handshakes.is_full
        if sum(name == host for name in self._open.values()) >= CONNECTIONS_PER_ADDRESS_MAX or (
            is_full and not self._handshakes.make_room()
        ):
            connection.close()
            return False
        self._open[connection] = host
        self._opened(connection, path)
        return True

    async def _dispatch(self, connection: socket.socket) -> None:
        deadline = loop_time() + HANDSHAKE_S
        with self._handshakes.watch(connection), contextlib.suppress(OSError):  # includes TimeoutError
            with close_on_error(connection):
                async with asyncio.timeout_at(deadline):
                    preamble = await read_preamble(connection)
                    if preamble is None:
                        await self._handshakes.acquire_slot(connection)
            if preamble is None:
                await self._serve(connection, deadline - loop_time())
            elif self._arrivals.deliver(preamble, connection):
                self._open.pop(connection, None)  # `Arrivals` has its own limit
            else:
                connection.close()

    async def _serve(self, connection: socket.socket, handshake_s: Seconds) -> None:
        loop = asyncio.get_running_loop()
        try:
            transport, _ = await loop.connect_accepted_socket(
                self._server,
                connection,
                ssl=self._context,
                ssl_handshake_timeout=max(handshake_s, HANDSHAKE_MIN_S),
                ssl_shutdown_timeout=SHUTDOWN_S,
            )
        except OSError:
            return
        tls = extra(transport, "ssl_object")
        if tls is None:
            return
        if tls.peer is None:
            loop.call_later(STRANGER_S, transport.abort)
        same = [one for one, peer in self._open.items() if peer == tls.peer and one.fileno() != -1]
        if len(same) >= CONNECTIONS_PER_PEER_MAX:
            cut(same[0])
        self._open[connection] = tls.peer


def listening_socket(host: str, port: int) -> socket.socket:
    """Listen on `host`, or on all addresses if it is empty or `::`. Raises P2PTrainError."""
    try:
        if host not in ("", "::"):
            return socket.create_server((host, port), family=family_of(host))
        return _listen_everywhere(port)
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            raise P2PTrainError(
                f"port {port} is in use by another program", "choose another port, or stop that program"
            ) from None
        if error.errno == errno.EACCES and port in WEB_PORTS:
            raise P2PTrainError(
                f"this user may not listen on port {port}; on Linux, "
                f"`sudo sysctl net.ipv4.ip_unprivileged_port_start={port}` allows it"
            ) from None
        raise P2PTrainError(
            f"this computer cannot listen on {host or 'any address'} port {port}: {error.strerror}",
            "choose an address of this computer and a port of 1024 or higher",
        ) from None


def _listen_everywhere(port: int) -> socket.socket:
    if socket.has_dualstack_ipv6():
        try:
            return socket.create_server(("", port), family=socket.AF_INET6, dualstack_ipv6=True)
        except OSError as error:
            if error.errno not in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT):
                raise
    return socket.create_server(("", port))


def _quota_key(host: str) -> str:
    """Return the address, or for IPv6 its /64, in which a computer can use any number of addresses."""
    return host if ":" not in host else str(ipaddress.ip_network((host, 64), strict=False))


def make_runner(
    routes: Iterable[web.RouteDef],
    refused: Callable[[PeerId], bool],
    public: Collection[str] = PUBLIC_PATHS,
    saw: Callable[[PeerId, int], None] = lambda *_: None,
) -> web.AppRunner:
    """Create a server for members, and for others at the `public` paths.

    Each request checks `refused`, and tells `saw` the number of a member's protocol.
    """
    middlewares = [_resume_reading, _deliver, _authentication(refused, public), _same_protocol(saw)]
    application = web.Application(middlewares=middlewares)
    add_routes(application, routes)
    return web.AppRunner(
        application,
        access_log=None,
        logger=http_logger,
        keepalive_timeout=IDLE_S,
        lingering_time=0.0,
        auto_decompress=False,
        shutdown_timeout=SHUTDOWN_S,
    )


def add_routes(application: web.Application, routes: Iterable[web.RouteDef]) -> None:
    application.add_routes(
        web.RouteDef(one.method, versions.numbered(one.path), one.handler, one.kwargs) for one in routes
    )


def peer_of(request: web.BaseRequest) -> PeerId:
    """Return the member that sent a request."""
    return PeerId(request[_PEER])


def is_member(request: web.BaseRequest) -> bool:
    return _PEER in request


def leaf_of(request: web.BaseRequest) -> bytes:
    """Return the TLS certificate (DER) of the member that sent a request."""
    connection = extra(request, "ssl_object")
    certificate = connection.getpeercert(binary_form=True) if connection else None
    if certificate is None:
        raise web.HTTPUnauthorized
    return bytes(certificate)


def throttle(rates: Buckets, request: web.BaseRequest) -> None:
    """Reply with 429 if the member has exceeded its request rate."""
    if not rates.take(peer_of(request), loop_time()):
        raise web.HTTPTooManyRequests


@contextlib.contextmanager
def request_slot(active: Counter[PeerId], peer: PeerId, total_max: int, peer_max: int) -> Iterator[None]:
    """Count a running request in `active`, or reply with 503 if a limit is reached."""
    if active.total() >= total_max or active[peer] >= peer_max:
        raise web.HTTPServiceUnavailable
    active[peer] += 1
    try:
        yield
    finally:
        active[peer] -= 1
        if not active[peer]:
            del active[peer]


async def write_within(response: web.StreamResponse, data: bytes | memoryview, timeout_s: Seconds) -> None:
    """Write to a response. Raises ConnectionError if the peer stalls."""
    try:
        async with asyncio.timeout(timeout_s):
            await response.write(data)
    except TimeoutError:
        raise ConnectionError("the peer stopped reading") from None


async def accept_websocket(
    request: web.Request, bytes_max: int, **options: Any
) -> web.WebSocketResponse[bool]:
    """Accept a WebSocket for messages of up to `bytes_max` bytes (aiohttp's own limit is exclusive)."""
    websocket = web.WebSocketResponse(
        timeout=CLOSE_S, max_msg_size=bytes_max + 1, compress=False, decode_text=False, **options
    )
    await websocket.prepare(request)
    return websocket


def _authentication(refused: Callable[[PeerId], bool], public: Collection[str]) -> Middleware:
    @web.middleware
    async def authenticate(request: web.Request, handler: Handler) -> web.StreamResponse:
        connection = extra(request, "ssl_object")
        peer = connection.peer if isinstance(connection, PeerObject) else None
        if peer is None:
            if versions.split(request.path)[1] not in public:
                raise web.HTTPUnauthorized
        elif refused(peer):
            raise web.HTTPForbidden
        else:
            request[_PEER] = peer
        return await handler(request)

    return authenticate


def _same_protocol(saw: Callable[[PeerId, int], None]) -> Middleware:
    @web.middleware
    async def check(request: web.Request, handler: Handler) -> web.StreamResponse:
        protocol = versions.split(request.path)[0]
        if protocol is None:
            raise web.HTTPNotFound
        if is_member(request):
            saw(peer_of(request), protocol)
        if protocol != PROTOCOL:
            # Every `join` takes a 403 whose reason it does not know as a call to update. A member would
            # take it to mean that it was revoked.
            raise web.HTTPUpgradeRequired if is_member(request) else web.HTTPForbidden
        return await handler(request)

    return check


@web.middleware
async def _resume_reading(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Resume reading after the last request, or asyncio never notices a disconnect and leaks the socket."""
    try:
        return await handler(request)
    finally:
        transport, task = request.transport, asyncio.current_task()
        is_last = not request.content.is_eof() or (task is not None and task.cancelling() > 0)
        if transport and (is_last or transport.is_closing()):
            with contextlib.suppress(AttributeError):  # closed twice, see `extra`
                transport.resume_reading()


@web.middleware
async def _deliver(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Send the response with a timeout. aiohttp would wait for ever on a stalled peer."""
    try:
        response = await handler(request)
    except web.HTTPException as refusal:
        response = refusal
    if response.status >= 400:
        response.headers[versions.HEADER] = str(PROTOCOL)
    try:
        async with asyncio.timeout(None if response.prepared else RESPONSE_S):
            await response.prepare(request)
            await response.write_eof()
    except TimeoutError:
        if request.transport:
            request.transport.abort()
        raise ConnectionError("the peer stopped reading") from None
    if isinstance(response, web.HTTPException):
        raise response  # aiohttp expects it to be raised, and does not send it twice
    return response


def _is_local_error(record: logging.LogRecord) -> bool:
    """Keep peers from filling the log with aiohttp's tracebacks for their errors."""
    return not (record.exc_info and isinstance(record.exc_info[1], PEER_ERRORS))


http_logger.addFilter(_is_local_error)
