"""How aiohttp gets a connection to a peer: all ways are raced, and the first finished handshake wins.

Attempts at one thing, each with a head start on the next: the first success ends all others.
"""

import asyncio
import socket
import ssl
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn, TypeVar
from weakref import WeakKeyDictionary

import aiohttp
from aiohttp.client_proto import ResponseHandler

from p2ptrain.net.addresses import Address, AddressBook, NoWayError, Opened, Path, Way, WayError
from p2ptrain.net.channel.sockets import cut
from p2ptrain.net.trust.certificates import HOST_SUFFIX, host_name
from p2ptrain.net.trust.tls import OtherPeerError, PeerContext
from p2ptrain.protocol import limits
from p2ptrain.protocol.types import PeerId, Seconds, peer_from_text

if TYPE_CHECKING:
    from aiohttp.tracing import Trace

T = TypeVar("T")
Attempt = Callable[[], Coroutine[Any, Any, T]]


async def race(
    attempts: Iterable[Attempt[T]],
    stagger_s: Seconds,
    failed: Callable[[OSError], None],
    discard: Callable[[T], None],
) -> T | None:
    """Return the first success; None: all failed. When it returns or is cancelled, nothing goes on.

    Args:
        attempts: started in this order, each `stagger_s` after the one before, or when one fails.
        stagger_s: the head start.
        failed: told of every attempt that failed.
        discard: given every success but the first.

    Raises:
        Exception: what an attempt raised that is no OSError.
    """
    waiting = list(attempts)
    running: list[asyncio.Task[T]] = []
    try:
        while waiting or running:
            if waiting:
                running.append(asyncio.create_task(waiting.pop(0)()))
            timeout_s = stagger_s if waiting else None
            done, _ = await asyncio.wait(running, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
            for task in [task for task in running if task in done]:
                running.remove(task)
                try:
                    return task.result()
                except OSError as error:
                    failed(error)
        return None
    finally:
        for task in running:
            task.add_done_callback(partial(_discard, discard))
            task.cancel()
        if running:
            await asyncio.wait(running)


def _discard(discard: Callable[[T], None], task: asyncio.Task[T]) -> None:
    """A loser may have succeeded in the moment in which it lost."""
    if not task.cancelled() and task.exception() is None:
        discard(task.result())


CONNECTIONS_MAX = 256
CONNECTIONS_PER_PEER_MAX = 24
"""One for messages, four for blobs, three for flows; and to a relay, where only HTTPS gets through, one for
each of twelve sessions, and for calls."""

UNUSED_S: Seconds = 10.0
"""An unused connection is kept that long: less than the other side does (`gate.IDLE_S`), or a question may
meet its end."""

STAGGER_S: Seconds = 0.3
"""The head start of a better way, and of a better address: one round trip around the world (guess)."""

RELAY_FIRST_S: Seconds = 300.0
"""Who was reached through a relay is tried without a head start for it again after that long (guess)."""

CONNECT_S: Seconds = 9.5
"""Until a way is open. Only then somebody is known to be there, and TLS gets its own time."""

HANDSHAKE_S: Seconds = 25.0
"""The inner TLS; as long as a listener waits."""


class LastPaths:
    """How each peer was reached last, for the peers reached last."""

    def __init__(self) -> None:
        self._paths: OrderedDict[PeerId, tuple[Path, Seconds]] = OrderedDict()

    def of(self, peer: PeerId) -> Path | None:
        """Return how a peer was reached last; None also after `RELAY_FIRST_S` through relays."""
        path, since = self._paths.get(peer, (None, 0.0))
        is_old = path is not None and path.is_relayed and _now() - since > RELAY_FIRST_S
        return None if is_old else path

    def remember(self, peer: PeerId, path: Path) -> None:
        """A peer was reached."""
        before = self.of(peer)
        if before is None or not (before.is_relayed and path.is_relayed):
            self._paths[peer] = path, _now()
        self._paths.move_to_end(peer)
        if len(self._paths) > limits.PEERS_MAX:
            self._paths.popitem(last=False)


class _Joined(NamedTuple):
    protocol: ResponseHandler
    path: Path


class PeerConnector(aiohttp.BaseConnector):
    """Connects to peers only, by every way there is.

    Args:
        book: where peers are.
        context: whom this node trusts and what it shows.
        ways: besides the addresses of the book, in the order in which they are tried.
        opened: told of every socket over which TLS begins.
        last: how peers were reached last, which is tried first; shared by connectors.
        relayed: whether a relay will do.
    """

    # aiohttp's own attributes begin with one underscore: two keep ours apart.

    def __init__(
        self,
        book: AddressBook,
        context: PeerContext,
        *,
        ways: Iterable[Way] = (),
        opened: Callable[[socket.socket, Path], None] = lambda *_: None,
        last: LastPaths | None = None,
        relayed: bool = True,
    ) -> None:
        super().__init__(
            keepalive_timeout=UNUSED_S, limit=CONNECTIONS_MAX, limit_per_host=CONNECTIONS_PER_PEER_MAX
        )
        self.__context = context
        self.__book = book
        self.__ways = ways
        self.__opened = opened
        self.__last = last or LastPaths()
        self.__relayed = relayed
        self.__made: WeakKeyDictionary[ResponseHandler, tuple[PeerId, Path]] = WeakKeyDictionary()

    def close(self, *, abort_ssl: bool = True) -> Awaitable[None]:
        """Close all connections, without waiting for their other ends."""
        return super().close(abort_ssl=abort_ssl)

    def drop_unused(self, peer: PeerId) -> None:
        """End the connections to a peer that wait for another request."""
        for key, waiting in self._conns.items():
            for protocol, _ in waiting if key.host == host_name(peer) else ():
                protocol.abort()

    def cut_off(self, peer: PeerId) -> None:
        """End all connections to a peer."""
        for protocol, (far, _) in self.__made.items():
            if far == peer and protocol.transport:
                protocol.transport.abort()  # `protocol.abort` would tell nobody who reads there

    def leave_relays(self, peer: PeerId) -> None:
        """End each relayed connection to a peer after its present request: there is a better way now."""
        for protocol, (far, path) in self.__made.items():
            if far == peer and path.is_relayed:
                protocol.force_close()

    async def _create_connection(
        self,
        req: aiohttp.ClientRequest,
        traces: "list[Trace]",
        timeout: aiohttp.ClientTimeout,  # noqa: ASYNC109
    ) -> ResponseHandler:
        """Do what aiohttp asks of every connector; its errors are those of aiohttp's own."""
        host = req.url.raw_host or ""
        try:
            peer = peer_from_text(host.removesuffix(HOST_SUFFIX))
        except ValueError:
            raise aiohttp.ClientError("not a peer") from None
        errors: list[OSError] = []
        try:
            async with asyncio.timeout(CONNECT_S + HANDSHAKE_S):
                joined = await race(self.__attempts(peer, host, errors), STAGGER_S, errors.append, _drop)
        except TimeoutError as error:
            joined = None
            errors.append(error)
        if joined is None:
            _raise(max(errors, key=_tells), req)
        self.__last.remember(peer, joined.path)
        self.__made[joined.protocol] = peer, joined.path
        return joined.protocol

    def __attempts(self, peer: PeerId, host: str, errors: list[OSError]) -> list[Attempt[_Joined]]:
        """Return every way, the one that led there last time first."""
        last = self.__last.of(peer)
        joins: dict[str, Attempt[_Joined]] = {"direct": partial(self.__direct, peer, host, errors)}
        for way in self.__ways:
            joins[way.name] = partial(self.__join, partial(way.open, peer), host)
        if not self.__relayed:
            joins.pop("relay", None)
        first = joins.pop(last.way, None) if last else None
        return [first, *joins.values()] if first else list(joins.values())

    async def __direct(self, peer: PeerId, host: str, errors: list[OSError]) -> _Joined:
        """Race a peer's addresses, the one that it was reached at last first."""
        last = self.__last.of(peer)
        addresses = sorted(
            self.__book.addresses_of(peer), key=lambda address: last is None or address != last.address
        )
        if not addresses:
            raise NoWayError("no address is known")
        joins = [partial(self.__join, partial(_open, address), host) for address in addresses]
        joined = await race(joins, STAGGER_S, errors.append, _drop)
        if joined is None:
            raise max(errors, key=_tells)
        return joined

    async def __join(self, open_way: Callable[[], Awaitable[Opened]], host: str) -> _Joined:
        """Take one way, and see by TLS who is at its end."""
        async with asyncio.timeout(CONNECT_S):
            made, path = await open_way()
        self.__opened(made, path)
        try:
            _, protocol = await self._loop.create_connection(
                self._factory,
                sock=made,
                ssl=self.__context,
                server_hostname=host,
                ssl_handshake_timeout=HANDSHAKE_S,
            )
        except BaseException:
            cut(made)  # uvloop forgets a handshake that is cancelled before it began
            raise
        return _Joined(protocol, path)


async def connect(address: Address, bound: socket.socket | None = None) -> socket.socket:
    """Connect a socket, `bound` or a new one; it is closed if that fails.

    Raises:
        OSError: no connection.
    """
    family = socket.AF_INET6 if ":" in address.host else socket.AF_INET
    made = bound or socket.socket(family, socket.SOCK_STREAM)
    try:
        made.setblocking(False)
        await asyncio.get_running_loop().sock_connect(made, (address.host, address.port))
    except BaseException:
        made.close()
        raise
    return made


async def _open(address: Address) -> Opened:
    return Opened(await connect(address), Path("direct", address))


def _now() -> Seconds:
    return asyncio.get_running_loop().time()


def _drop(joined: _Joined) -> None:
    joined.protocol.abort()


def _tells(error: OSError) -> int:
    """Rank how much a failure tells of the peer itself; somebody else at an old address tells little."""
    match error:
        case ssl.SSLCertVerificationError() if not isinstance(error, OtherPeerError):
            return 5
        case NoWayError():
            return 0
        case WayError():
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
