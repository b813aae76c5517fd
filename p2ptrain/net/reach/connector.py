"""An aiohttp connector that races all routes to a peer. The first completed handshake wins."""

import asyncio
import socket
import ssl
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from functools import partial
from typing import Any, NamedTuple, NoReturn
from weakref import WeakKeyDictionary

import aiohttp
from aiohttp.client_proto import ResponseHandler
from aiohttp.client_reqrep import ConnectionKey
from aiohttp.tracing import Trace

from p2ptrain.net.address_book import AddressBook
from p2ptrain.net.addresses import Address, family_of
from p2ptrain.net.channel.sockets import close_on_error, cut
from p2ptrain.net.event_loop import loop_time
from p2ptrain.net.reach.large_packets import SilentHandshakeError
from p2ptrain.net.routes import ConnectionPath, NoRouteError, OpenSocket, PeerRoute, RouteError
from p2ptrain.net.trust.certificates import HOST_SUFFIX, host_name
from p2ptrain.net.trust.tls import OtherPeerError, PeerContext
from p2ptrain.protocol import limits
from p2ptrain.protocol.types import PeerId, Seconds, peer_from_text, remember

type Attempt[T] = Callable[[], Coroutine[Any, Any, T]]

CONNECTIONS_MAX = 1024
"""In use at once. In a round of 64, a member has one for messages and two for pieces with each partner."""

CONNECTIONS_PER_PEER_MAX = 24
"""One for messages, and the rest for transfers, calls and the sessions of an HTTPS-only relay."""

UNUSED_S: Seconds = 10.0
"""Idle timeout. It is below the server's `IDLE_S`, so that a request never races the server's close."""

STAGGER_S: Seconds = 0.3
"""Head start of a preferred route or address: one round trip around the world (guess)."""

KNOWN_ROUTE_S: Seconds = 4.0
"""Head start of the route that worked last. A punch takes five round trips, and a lost packet a second."""

RELAY_FIRST_S: Seconds = 300.0
"""How long the relay route keeps its head start after it has won (guess)."""

CONNECT_S: Seconds = 9.5
"""Timeout for opening a route. TLS gets its own timeout once the other end has responded."""

HANDSHAKE_S: Seconds = 25.0
"""TLS handshake timeout, the same as the listener's."""


async def race[T](
    attempts: Iterable[Attempt[T]],
    stagger_s: Seconds,
    failed: Callable[[OSError], None] = lambda _: None,
    discard: Callable[[T], None] = lambda _: None,
) -> T | None:
    """Return the first successful result, or None if all attempts fail. No attempt outlives the call.

    Each attempt starts `stagger_s` after the previous one, or as soon as one fails. An OSError goes to
    `failed`; other exceptions propagate. Surplus results go to `discard`.
    """
    waiting = list(attempts)
    running: list[asyncio.Task[T]] = []
    last: asyncio.Task[T] | None = None
    try:
        while waiting or running:
            if waiting:
                running.append(asyncio.create_task(waiting.pop(0)()))
            timeout_s = stagger_s if waiting else None
            done, _ = await asyncio.wait(running, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
            for task in [task for task in running if task in done]:
                running.remove(last := task)
                try:
                    return task.result()
                except OSError as error:
                    failed(error)
        return None
    finally:
        for task in running:
            task.add_done_callback(partial(_discard, discard))
            task.cancel()
        try:
            if running:
                await asyncio.wait(running)
        except asyncio.CancelledError:  # the caller will never get the winner
            if last is not None:
                _discard(discard, last)
            raise


def _discard[T](discard: Callable[[T], None], task: asyncio.Task[T]) -> None:
    """Dispose of the result of a loser that succeeded just as it was cancelled."""
    if not task.cancelled() and task.exception() is None:
        discard(task.result())


class LastPaths:
    """The latest successful path to each recent peer."""

    def __init__(self) -> None:
        self._paths: dict[PeerId, tuple[ConnectionPath, Seconds]] = {}

    def of(self, peer: PeerId) -> ConnectionPath | None:
        """Return the latest path to a peer. A relayed one expires after `RELAY_FIRST_S`."""
        path, since = self._paths.get(peer, (None, 0.0))
        is_old = path is not None and path.is_relayed and loop_time() - since > RELAY_FIRST_S
        return None if is_old else path

    def remember(self, peer: PeerId, path: ConnectionPath) -> None:
        before = self.of(peer)
        is_still_relayed = before is not None and before.is_relayed and path.is_relayed
        entry = self._paths[peer] if is_still_relayed else (path, loop_time())
        remember(self._paths, peer, entry, limits.PEERS_MAX)

    def forget(self, peer: PeerId) -> None:
        self._paths.pop(peer, None)


class _Connection(NamedTuple):
    protocol: ResponseHandler
    path: ConnectionPath


class PeerConnector(aiohttp.BaseConnector):
    """Connects to peers, and only to peers, over every available route.

    Args:
        fallbacks: the routes to try after the addresses in `book`, in order.
        opened: called with every socket before TLS starts.
        last: the latest paths, which are tried first; shared between connectors.
        relayed: whether relayed connections are allowed.
        connected: called with every authenticated connection's peer and path.
    """

    # Double underscores avoid clashes with aiohttp's private attributes.

    def __init__(
        self,
        book: AddressBook,
        context: PeerContext,
        *,
        fallbacks: Iterable[PeerRoute] = (),
        opened: Callable[[socket.socket, ConnectionPath], None] = lambda *_: None,
        last: LastPaths | None = None,
        relayed: bool = True,
        connected: Callable[[PeerId, ConnectionPath], None] = lambda *_: None,
    ) -> None:
        super().__init__(
            keepalive_timeout=UNUSED_S, limit=CONNECTIONS_MAX, limit_per_host=CONNECTIONS_PER_PEER_MAX
        )
        self.__context = context
        self.__book = book
        self.__fallbacks = fallbacks
        self.__opened = opened
        self.__last = last or LastPaths()
        self.__relayed = relayed
        self.__connected = connected
        self.__released_at: WeakKeyDictionary[ResponseHandler, Seconds] = WeakKeyDictionary()
        self.__paths: WeakKeyDictionary[ResponseHandler, tuple[PeerId, ConnectionPath]] = WeakKeyDictionary()

    def close(self, *, abort_ssl: bool = True) -> Awaitable[None]:
        """Close all connections, without waiting for their other ends."""
        return super().close(abort_ssl=abort_ssl)

    def idle_since(self, peer: PeerId) -> list[Seconds]:
        """Return when each idle connection to a peer was last used, in the order in which they are reused."""
        return [self.__released_at[protocol] for protocol in self.__idle(peer)]

    def drop_idle(self, peer: PeerId, keep: int = 0) -> None:
        """Close the idle connections to a peer, except the `keep` that were used last."""
        idle = self.__idle(peer)
        for protocol in idle[: max(0, len(idle) - keep)]:
            protocol.abort()

    def relayed_paths(self) -> dict[PeerId, ConnectionPath]:
        """Return the peers to which a relayed connection is open, each with its path."""
        return {
            peer: path
            for protocol, (peer, path) in self.__paths.items()
            if path.is_relayed and protocol.is_connected()
        }

    def cut_off(self, peer: PeerId) -> None:
        """End all connections to a peer."""
        for protocol, (other, _) in self.__paths.items():
            if other == peer and protocol.transport:
                protocol.transport.abort()  # `protocol.abort` would not wake its readers

    def leave_relays(self, peer: PeerId) -> None:
        """Close a peer's relayed connections once their current requests finish."""
        for protocol, (other, path) in self.__paths.items():
            if other == peer and path.is_relayed:
                protocol.force_close()

    def __idle(self, peer: PeerId) -> list[ResponseHandler]:
        host = host_name(peer)
        pools = [waiting for key, waiting in self._conns.items() if key.host == host]
        return [protocol for waiting in pools for protocol, _ in waiting if protocol.is_connected()]

    def _release(self, key: ConnectionKey, protocol: ResponseHandler, *, should_close: bool = False) -> None:
        """Extend aiohttp's hook for the end of a request."""
        self.__released_at[protocol] = self._loop.time()
        super()._release(key, protocol, should_close=should_close)

    async def _create_connection(
        self,
        req: aiohttp.ClientRequest,
        traces: list[Trace],
        timeout: aiohttp.ClientTimeout,  # noqa: ASYNC109
    ) -> ResponseHandler:
        """Implement aiohttp's connector hook, raising aiohttp's usual errors."""
        host = req.url.raw_host or ""
        try:
            peer = peer_from_text(host.removesuffix(HOST_SUFFIX))
        except ValueError:
            raise aiohttp.ClientError("not a peer") from None
        errors: list[OSError] = []
        try:
            async with asyncio.timeout(CONNECT_S + HANDSHAKE_S):
                connection = await self.__race_routes(peer, host, errors)
        except TimeoutError as error:
            connection = None
            errors.append(error)
        if connection is None:
            _raise(max(errors, key=_relevance), req)
        self.__last.remember(peer, connection.path)
        self.__paths[connection.protocol] = peer, connection.path
        self.__connected(peer, connection.path)
        return connection.protocol

    async def __race_routes(self, peer: PeerId, host: str, errors: list[OSError]) -> _Connection | None:
        """Try the last successful route, and race the others only if it fails or is slow.

        In an even race the relay would beat a punch between distant members every time.
        """
        last = self.__last.of(peer)
        attempts: dict[str, Attempt[_Connection]] = {"direct": partial(self.__direct, peer, host, errors)}
        for route in self.__fallbacks:
            attempts[route.name] = partial(self.__connect, partial(route.open, peer), host)
        if not self.__relayed:
            attempts.pop("relay", None)
        known = attempts.pop(last.route, None) if last else None
        if known is None:
            return await race(attempts.values(), STAGGER_S, errors.append, _drop)
        others = partial(_first_of, list(attempts.values()), errors)
        return await race([known, others], KNOWN_ROUTE_S, errors.append, _drop)

    async def __direct(self, peer: PeerId, host: str, errors: list[OSError]) -> _Connection:
        """Race a peer's addresses, starting with the last successful one."""
        last = self.__last.of(peer)
        addresses = sorted(
            self.__book.addresses_of(peer), key=lambda address: last is None or address != last.address
        )
        if not addresses:
            raise NoRouteError("no address is known")
        attempts = [partial(self.__connect, partial(_open, address), host) for address in addresses]
        if len(attempts) == 1:
            return await attempts[0]()
        return await _first_of(attempts, errors)

    async def __connect(self, open_route: Callable[[], Awaitable[OpenSocket]], host: str) -> _Connection:
        """Open one route and authenticate the peer with TLS."""
        async with asyncio.timeout(CONNECT_S):
            sock, path = await open_route()
        self.__opened(sock, path)
        try:
            _, protocol = await self._loop.create_connection(
                self._factory,
                sock=sock,
                ssl=self.__context,
                server_hostname=host,
                ssl_handshake_timeout=HANDSHAKE_S,
            )
        except BaseException as error:
            cut(sock)  # uvloop forgets a handshake that is cancelled before it began
            if _is_handshake_timeout(error) and not path.is_relayed:
                raise SilentHandshakeError from None
            raise
        return _Connection(protocol, path)


async def connect(address: Address, bound: socket.socket | None = None) -> socket.socket:
    """Connect `bound` or a new socket. On failure, close it and raise OSError."""
    with close_on_error(bound or socket.socket(family_of(address.host), socket.SOCK_STREAM)) as sock:
        sock.setblocking(False)
        await asyncio.get_running_loop().sock_connect(sock, (address.host, address.port))
    return sock


async def _open(address: Address) -> OpenSocket:
    return OpenSocket(await connect(address), ConnectionPath("direct", address))


async def _first_of(attempts: Iterable[Attempt[_Connection]], errors: list[OSError]) -> _Connection:
    """Race attempts and collect their errors. If all fail, raise the most relevant one."""
    connection = await race(attempts, STAGGER_S, errors.append, _drop)
    if connection is None:
        raise max(errors, key=_relevance, default=NoRouteError("no other route is known"))
    return connection


def _is_handshake_timeout(error: BaseException) -> bool:
    """Asyncio and uvloop both raise this, without the number that the system's own error has."""
    return isinstance(error, ConnectionAbortedError) and error.errno is None


def _drop(connection: _Connection) -> None:
    connection.protocol.abort()


def _relevance(error: OSError) -> int:
    """Rank an error by how much it reveals about the peer. Another host at a stale address reveals little."""
    match error:
        case ssl.SSLCertVerificationError() if not isinstance(error, OtherPeerError):
            return 5
        case NoRouteError():
            return 0
        case SilentHandshakeError():
            return 3
        case RouteError():
            return 4
        case ssl.SSLError():
            return 3
        case OSError(errno=int()):
            return 2
        case _:
            return 1


def _raise(error: OSError, request: aiohttp.ClientRequest) -> NoReturn:
    """Raise what aiohttp's own connector would."""
    match error:
        case ssl.SSLCertVerificationError():
            raise aiohttp.ClientConnectorCertificateError(request.connection_key, error) from error
        case ssl.SSLError():
            raise aiohttp.ClientConnectorSSLError(request.connection_key, error) from error
        case TimeoutError():
            raise error
        case _:
            raise aiohttp.ClientConnectorError(request.connection_key, error) from error
