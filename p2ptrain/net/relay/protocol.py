"""The relay protocol: the messages of a call, and the data path of a session.

GET  /relay                  a reservation: a WebSocket that receives `IncomingCall` and sends `CallReply`
POST /relay/{peer}           `CallRequest` -> `CallAccepted`; 403 declined, 404 unknown, 503 full, 504 late
GET  /relay/session/{token}  one end of a session as a WebSocket

Messages are msgpack arrays whose fields may only be appended.

Each peer connects to the relay with a plain socket or, failing that, a WebSocket. Either way it gets a socket
for the end-to-end TLS. The plain one takes half the CPU (measured); the WebSocket works wherever HTTPS does.
"""

import asyncio
import contextlib
import ipaddress
import socket
from collections.abc import Awaitable, Callable, Iterable
from typing import Annotated, Final

import aiohttp
from aiohttp import WSMsgType
from msgspec import Meta, Struct

from p2ptrain.net.addresses import (
    PORT_MIN,
    Address,
    AddressFilter,
    address_or_none,
    is_public,
    plain_host,
)
from p2ptrain.net.channel.link import WebSocket
from p2ptrain.net.channel.preamble import TOKEN_BYTES, TOKEN_S, Preamble, PreambleKind, receive_preamble
from p2ptrain.net.channel.sockets import close_on_error, cut
from p2ptrain.net.event_loop import Background, cancel_all
from p2ptrain.net.reach.client import PeerClient, explain
from p2ptrain.net.reach.connector import connect
from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.protocol.messages import Address as AddressText
from p2ptrain.protocol.messages import Key, Natural
from p2ptrain.protocol.types import PeerId, Seconds

RELAY_PATH = "/relay"

REVERSE: Final = "reverse"
PUNCH: Final = "punch"
RELAY: Final = "relay"
"""The routes a caller can request."""

RELAYS_MAX = 2
"""A node holds reservations at two relays, because either may stop at any time."""

HEARTBEAT_S: Seconds = 25.0
"""Both ends of a reservation ping: some routers drop an idle NAT entry after a minute (guess)."""

CALL_S: Seconds = 3.0
"""Timeout for the callee's reply, which it sends before dialling (guess)."""

CALL_BYTES_MAX = 1024
"""Eight addresses are 520 bytes; the rest is for fields of newer versions."""

Text = Annotated[str, Meta(max_length=limits.NAME_CHARS_MAX)]
Token = Annotated[bytes, Meta(min_length=TOKEN_BYTES, max_length=TOKEN_BYTES)]
Addresses = Annotated[tuple[AddressText, ...], Meta(max_length=limits.ADDRESSES_MAX)]

SPENT = b"spent"
"""The body of a 503 from a relay that has used up its traffic."""

SESSION_PATH = "/relay/session/"

WEBSOCKET_PIECE_BYTES = 64 * limits.KIB
"""One WebSocket message: larger ones gain nothing (measured)."""

SPLICE_S: Seconds = 2.0
"""Timeout for the plain socket, before falling back to the WebSocket (guess)."""

SPLICE_PIECE_BYTES = 256 * limits.KIB
"""A busy session costs the relay twice this in memory, plus kernel buffers."""

IDLE_PIECE_BYTES = 4 * limits.KIB
"""The buffer of a session that waits. Most do, and 64 members keep thousands."""

Pay = Callable[[int], Awaitable[None]]
"""Called with the size of each piece before it is forwarded. It may wait, or raise OSError to stop."""


class CallRequest(Struct, frozen=True, array_like=True):
    """A caller's request.

    Attributes:
        way: the route. Newer versions may send unknown ones.
        token: identifies the connection; for a relay session, the recipient's end of it.
        addresses: the caller's addresses, for dialling or hole punching.
        is_symmetric: the caller's router will punch from another port than those addresses name.
    """

    way: Text
    token: Token
    addresses: Addresses = ()
    is_symmetric: bool = False


class IncomingCall(Struct, frozen=True, array_like=True):
    """A forwarded request. `number` counts the calls of one reservation."""

    number: Natural
    caller: Key
    ask: CallRequest


class CallReply(Struct, frozen=True, array_like=True):
    """The callee's reply, with its addresses for hole punching."""

    number: Natural
    agreed: bool
    addresses: Addresses = ()


class CallAccepted(Struct, frozen=True, array_like=True):
    """The acceptance as forwarded to the caller."""

    addresses: Addresses = ()


def usable(texts: Iterable[str], allow: AddressFilter) -> list[Address]:
    """Return the addresses that a call may make this node dial.

    Private addresses are excluded: a local peer needs no call, and a remote one could reach this network's
    printers and cameras. Loopback addresses pass if `allow` permits them.
    """
    return [
        address
        for address in dict.fromkeys(map(address_or_none, texts))
        if address and address.port >= PORT_MIN and allow(address)  # a call begins without TLS
        if is_public(address.host) or ipaddress.ip_address(address.host).is_loopback
    ]


class Tunnels:
    """Opens this node's end of relayed connections. `opened` is called with every socket."""

    def __init__(self, client: PeerClient, opened: Callable[[socket.socket], None]) -> None:
        self._client = client
        self._opened = opened
        self._pumps = Background()

    async def open(self, relay: PeerId, token: bytes) -> socket.socket:
        """Open a session. Raises OSError if the relay is unreachable or does not know the token."""
        preamble = Preamble(PreambleKind.SPLICE, token)
        # The relay's token is sent in the clear, and could act as a command at an unauthenticated address.
        if address := self._client.where(relay):
            with contextlib.suppress(OSError):
                async with asyncio.timeout(SPLICE_S):
                    return await confirm(await dial(address, preamble, self._opened), preamble)
        async with asyncio.timeout(TOKEN_S):
            return await confirm(await self._open_websocket(relay, token), preamble)

    async def close(self) -> None:
        """Close all WebSocket tunnels."""
        await self._pumps.cancel()

    async def _open_websocket(self, relay: PeerId, token: bytes) -> socket.socket:
        stack, path = contextlib.AsyncExitStack(), SESSION_PATH + token.hex()
        try:
            websocket = await stack.enter_async_context(
                self._client.websocket(relay, path, WEBSOCKET_PIECE_BYTES)
            )
        except (aiohttp.ClientError, P2PTrainError) as error:
            raise ConnectionError(f"the relay: {explain(error)}") from None
        ours, theirs = pair(self._opened)

        async def run() -> None:
            async with stack:
                await pump(websocket, ours)

        self._pumps.start(run())
        return theirs


async def dial(
    address: Address, preamble: Preamble, opened: Callable[[socket.socket], None]
) -> socket.socket:
    """Connect and send a preamble, or raise OSError. The caller sets the timeout."""
    sock = await connect(address)
    opened(sock)
    return await send_preamble(sock, preamble)


async def send_preamble(connection: socket.socket, preamble: Preamble) -> socket.socket:
    """Send a preamble without delay, or close the connection and raise OSError."""
    with close_on_error(connection):
        with contextlib.suppress(OSError):  # a WebSocket's socket pair is not TCP
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        await asyncio.get_running_loop().sock_sendall(connection, bytes(preamble))
    return connection


async def confirm(connection: socket.socket, preamble: Preamble) -> socket.socket:
    """Wait for the same preamble in return, or close and raise OSError. The caller sets the timeout."""
    with close_on_error(connection):
        if await receive_preamble(connection) != preamble:
            raise ConnectionError("unexpected preamble")
    return connection


def remote_address(connection: socket.socket) -> Address | None:
    """Return the remote address, or None for a WebSocket tunnel or a closed socket."""
    with contextlib.suppress(OSError):
        name = connection.getpeername()
        if isinstance(name, tuple):
            return Address(plain_host(name[0]), name[1])
    return None


def pair(opened: Callable[[socket.socket], None]) -> tuple[socket.socket, socket.socket]:
    """Create a non-blocking socket pair."""
    both = socket.socketpair()
    for one in both:
        one.setblocking(False)
        opened(one)
    return both


async def pump(websocket: WebSocket, inner: socket.socket) -> None:
    """Copy bytes between a WebSocket and a socket until either ends, then close both."""
    copies = {asyncio.create_task(_drain(websocket, inner)), asyncio.create_task(_fill(websocket, inner))}
    try:
        await asyncio.wait(copies, return_when=asyncio.FIRST_COMPLETED)
    finally:
        await cancel_all(copies)
        cut(inner)
        inner.close()
        with contextlib.suppress(OSError):
            await websocket.close()


async def _drain(websocket: WebSocket, inner: socket.socket) -> None:
    loop, buffer = asyncio.get_running_loop(), bytearray(WEBSOCKET_PIECE_BYTES)
    with contextlib.suppress(OSError, aiohttp.ClientError):
        while count := await loop.sock_recv_into(inner, buffer):
            await websocket.send_bytes(bytes(memoryview(buffer)[:count]))


async def _fill(websocket: WebSocket, inner: socket.socket) -> None:
    loop = asyncio.get_running_loop()
    with contextlib.suppress(OSError):
        while (message := await websocket.receive()).type is WSMsgType.BINARY:
            await loop.sock_sendall(inner, message.data)


async def splice(
    one: socket.socket, two: socket.socket, pay: Pay, idle_s: Seconds, piece_bytes: int = SPLICE_PIECE_BYTES
) -> None:
    """Copy bytes between two non-blocking sockets until both directions have ended.

    Both sockets are then shut down, also on failure, but the caller closes them.

    Raises:
        OSError: a side disconnected, `pay` refused, or both were silent for `idle_s` (TimeoutError).
    """
    loop = asyncio.get_running_loop()

    async def copy(source: socket.socket, sink: socket.socket) -> None:
        buffer = small = memoryview(bytearray(min(piece_bytes, IDLE_PIECE_BYTES)))
        while count := await loop.sock_recv_into(source, buffer):
            if not timeout.expired():
                timeout.reschedule(loop.time() + idle_s)
            await pay(count)
            await loop.sock_sendall(sink, buffer[:count])
            if not _has_data(source):
                buffer = small
            elif buffer is small:
                buffer = memoryview(bytearray(piece_bytes))
        with contextlib.suppress(OSError):
            sink.shutdown(socket.SHUT_WR)

    try:
        async with asyncio.timeout(idle_s) as timeout, asyncio.TaskGroup() as both:
            both.create_task(copy(one, two))
            both.create_task(copy(two, one))
    except ExceptionGroup as errors:
        raise ConnectionError(str(errors.exceptions[0])) from None
    finally:
        cut(one)
        cut(two)


def _has_data(connection: socket.socket) -> bool:
    try:
        return bool(connection.recv(1, socket.MSG_PEEK))
    except BlockingIOError:
        return False
