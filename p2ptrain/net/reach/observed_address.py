"""Finds out from which external address a port will punch.

GET /where -> [address, second port]

A node learns its external address by sending this request. Most routers keep the port, so one reply holds
for all ports. If the port changes, the node asks at two addresses to detect a symmetric NAT, which uses
another port for each destination. That can only meet a router which filters by address or not at all.
"""

import asyncio
import contextlib
import socket
import struct
from collections.abc import AsyncIterator, Callable, Collection, Iterable
from typing import Annotated, NamedTuple

from aiohttp import web
from msgspec import Meta, Struct

from p2ptrain.net.address_book import AddressBook
from p2ptrain.net.addresses import Address, address_or_none, is_public, plain_host
from p2ptrain.net.channel.server import throttle
from p2ptrain.net.channel.sockets import extra
from p2ptrain.net.event_loop import cancel_all, loop_time
from p2ptrain.net.reach.client import CONNECTION_ERRORS, REQUEST_S, open_session, read_limited, reply_with
from p2ptrain.net.reach.connector import PeerConnector, connect
from p2ptrain.net.reach.hole_punching import PunchPort, bound
from p2ptrain.net.routes import ConnectionPath, NoRouteError, OpenSocket, PeerRoute
from p2ptrain.net.trust.certificates import host_name
from p2ptrain.net.trust.tls import PeerContext
from p2ptrain.protocol import limits
from p2ptrain.protocol.messages import decode
from p2ptrain.protocol.rate_limit import Buckets
from p2ptrain.protocol.types import PeerId, Seconds

WHERE_PATH = "/where"
WHERE_BYTES_MAX = 128

OBSERVERS_MAX = 3
"""Members to ask, allowing for one to be offline."""

OTHER_OBSERVERS_S: Seconds = 1.0
"""The wait for further replies after the first. A call may be waiting for the result."""

REQUESTS_PER_S = 2.0
REQUESTS_BURST = 384
"""Per peer. Behind a router that changes ports, it asks for each punch: up to six for each of 63 partners."""

CACHE_S: Seconds = 600.0
"""Cache lifetime. A NAT keeps its type, and network changes are detected separately (guess)."""

CACHE_FAILURE_S: Seconds = 20.0
"""Cache lifetime if no member replied."""


class WhereReply(Struct, frozen=True, array_like=True):
    """A request's source `address` (empty if relayed), and a `second` port to ask at (0 if none)."""

    address: Annotated[str, Meta(max_length=limits.ADDRESS_CHARS_MAX)]
    second: Annotated[int, Meta(ge=0, le=65535)] = 0


class ObservedAddress(NamedTuple):
    """This node's external address according to its peers: a hint, never proof.

    Attributes:
        outer: None if no member replied.
        symmetric: whether each destination sees a different port; None with fewer than two replies.
        keeps_ports: whether every reply named the local port.
    """

    outer: Address | None = None
    symmetric: bool | None = None
    keeps_ports: bool = False


class _Observer(NamedTuple):
    peer: PeerId
    address: Address


class _Sighting(NamedTuple):
    """The address that an observer saw, and its second port if it has one."""

    outer: Address
    second: _Observer | None


class AddressReflector:
    """Reports members' source addresses. `ports` returns the listening ports, the main one first."""

    def __init__(self, ports: Callable[[], Collection[int]]) -> None:
        self._ports = ports
        self._rates = Buckets(REQUESTS_PER_S, REQUESTS_BURST, limits.PEERS_MAX)

    def routes(self) -> list[web.RouteDef]:
        return [web.get(WHERE_PATH, self._serve, allow_head=False)]

    async def _serve(self, request: web.Request) -> web.StreamResponse:
        throttle(self._rates, request)
        name, own = extra(request, "peername"), extra(request, "sockname")
        address, (_, *more) = "", self._ports()
        # The other end of a connection that this node opened may be a relay.
        if isinstance(name, tuple) and isinstance(own, tuple) and own[1] in self._ports():
            address = str(Address(plain_host(name[0]), name[1]))
        return reply_with(WhereReply(address, more[0] if more else 0))


async def _dial_from(here: Address, there: Address) -> OpenSocket:
    sock = bound(here, there)
    # Close with a reset, so that the next request need not wait a minute for TIME_WAIT.
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    return OpenSocket(await connect(there, sock), ConnectionPath("direct", there))


class AddressObserver:
    """Asks members for this node's external address and caches the result.

    Args:
        opened: called with every socket.
        here: returns the listening address. Requests leave from other ports of its host.
        peers: returns the diallable members, best first.
    """

    def __init__(
        self,
        book: AddressBook,
        context: PeerContext,
        opened: Callable[[socket.socket, ConnectionPath], None],
        here: Callable[[], Address],
        peers: Callable[[], Iterable[PeerId]],
    ) -> None:
        self._book = book
        self._context = context
        self._opened = opened
        self._here = here
        self._peers = peers
        self._seen = ObservedAddress()
        self._until: Seconds = float("-inf")
        self._lock = asyncio.Lock()

    def forget(self) -> None:
        """Clear the cache after a change of network."""
        self._until = float("-inf")

    @contextlib.asynccontextmanager
    async def open_port(self) -> AsyncIterator[PunchPort]:
        """Open a port for one punch and find its external address. Raises OSError if that is unknown."""
        seen = await self._cached()
        async with contextlib.AsyncExitStack() as held:
            port = self._new_port(held)
            port.is_symmetric = bool(seen.symmetric)
            if seen.outer and (seen.keeps_ports or seen.symmetric):
                port.outer = Address(seen.outer.host, port.here.port)
            elif seen.outer and (replies := await self._ask_all(port.here, self._observers(), held, 0.0)):
                port.outer = replies[0].outer
            if port.outer is None:
                raise NoRouteError("this computer's public address is unknown")
            yield port

    async def observe(self) -> ObservedAddress:
        """Ask up to `OBSERVERS_MAX` members over IPv4. IPv6 has no NAT."""
        async with contextlib.AsyncExitStack() as held:
            here = self._new_port(held).here
            replies = await self._ask_all(here, self._observers(), held, OTHER_OBSERVERS_S)
            keeps_ports = all(reply.outer.port == here.port for reply in replies)
            if len(replies) == 1 and not keeps_ports and (second := replies[0].second):
                with contextlib.suppress(TimeoutError):  # a server's firewall may block that port
                    async with asyncio.timeout(2 * OTHER_OBSERVERS_S):
                        replies += await self._ask_all(here, [second], held, 0.0)
        if not replies:
            return ObservedAddress()
        is_symmetric = len({reply.outer for reply in replies}) > 1 if len(replies) > 1 else None
        return ObservedAddress(replies[0].outer, is_symmetric, keeps_ports)

    async def _cached(self) -> ObservedAddress:
        async with self._lock:
            while (now := loop_time()) >= self._until:
                self._until = now
                self._seen = await self.observe()
                if self._until == now:  # otherwise the network changed meanwhile
                    self._until += CACHE_S if self._seen.outer else CACHE_FAILURE_S
        return self._seen

    def _new_port(self, held: contextlib.AsyncExitStack) -> PunchPort:
        return held.enter_context(contextlib.closing(PunchPort(self._here().host, self._book.allow)))

    def _observers(self) -> list[_Observer]:
        """Return the members to ask. Those on the local network see no router, so they are a last resort."""
        found = []
        for peer in dict.fromkeys(self._peers()):
            addresses = [one for one in self._book.addresses_of(peer) if ":" not in one.host]
            found += [_Observer(peer, address) for address in addresses[:1]]
        public = [one for one in found if is_public(one.address.host)]
        return (public or found)[:OBSERVERS_MAX]

    async def _ask_all(
        self, here: Address, observers: list[_Observer], held: contextlib.AsyncExitStack, others_s: Seconds
    ) -> list[_Sighting]:
        """Return the first reply, and those that follow it within `others_s`."""
        asked = [asyncio.create_task(self._ask(here, observer, held)) for observer in observers]
        try:
            for reply in asyncio.as_completed(asked):
                if await reply:
                    await asyncio.wait(asked, timeout=others_s)
                    break
            return [found for task in asked if task.done() and (found := task.result())]
        finally:
            await cancel_all(asked)

    async def _ask(
        self, here: Address, observer: _Observer, held: contextlib.AsyncExitStack
    ) -> _Sighting | None:
        """The connection stays open in `held`, or the router might give the port another external one."""
        peer, there = observer
        book, route = AddressBook(self._book.allow), PeerRoute("direct", lambda _: _dial_from(here, there))
        connector = PeerConnector(book, self._context, fallbacks=[route], opened=self._opened)
        session = await held.enter_async_context(open_session(connector))
        with contextlib.suppress(*CONNECTION_ERRORS):
            url = f"https://{host_name(peer)}{WHERE_PATH}"
            async with asyncio.timeout(REQUEST_S), session.get(url, allow_redirects=False) as response:
                body = await read_limited(response.content, WHERE_BYTES_MAX)
            reply = decode(body, WhereReply) if response.status == 200 else WhereReply("")
            if outer := address_or_none(reply.address):
                second = Address(there.host, reply.second)
                return _Sighting(outer, _Observer(peer, second) if self._book.allow(second) else None)
        return None
