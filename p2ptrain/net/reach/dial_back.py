"""Checks whether this node is reachable by asking members to dial it.

POST /dial-back     [port, token] -> [outcome, address, clock]
PUT  /dial-back     the token, over the new connection -> 204

A member dials only the address the request came from, so it cannot be aimed at a third party. Success counts
only if the token arrives over the new connection. A liar can therefore only hide a success, which is why two
members are asked.
"""

import asyncio
import secrets
import socket
import ssl
from collections.abc import Callable, Collection, Iterable
from enum import StrEnum
from typing import Annotated, NamedTuple

import msgspec
from aiohttp import web
from msgspec import Meta, Struct

from p2ptrain.net.addresses import Address, AddressFilter, address_or_none, family_of, is_peer_port
from p2ptrain.net.channel.server import peer_of
from p2ptrain.net.channel.sockets import cut
from p2ptrain.net.channel.versions import numbered
from p2ptrain.net.event_loop import loop_time
from p2ptrain.net.reach.client import Requester, ask, read_body, read_message, reply_with
from p2ptrain.net.routes import ConnectionPath
from p2ptrain.net.trust.certificates import Clock, host_name, wall_clock
from p2ptrain.net.trust.tls import PeerContext
from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import RemoteProtocolError, UnreachableError
from p2ptrain.protocol.messages import decode
from p2ptrain.protocol.rate_limit import Buckets, TokenBucket
from p2ptrain.protocol.types import PeerId, Seconds

DIAL_BACK_PATH = "/dial-back"

TRY_S: Seconds = 3.0
"""For dial, handshake and token together. A round trip around the world takes 0.3 s (guess)."""

ASKED_MAX = 2
"""A second member guards against a liar; more would only cost connections."""

TRIES_PER_S = 0.1
TRIES_BURST = 4
"""Per peer: a start, an address change and two checks by the user (guess)."""

TRIES_ALL_PER_S = 2.0
TRIES_ALL_BURST = 64
"""For all peers together. A handshake costs 1 ms of CPU and 3 kB (measured)."""

TRIES_AT_ONCE = 8

PENDING_MAX = 16
"""Outstanding tokens: two for each part of the daemon that may ask."""

TOKEN_BYTES = 16
REQUEST_BYTES_MAX = 64
REPLY_BYTES_MAX = 256
STATUS_BYTES_MAX = 256
"""Limits for request, reply and status line, with room for future fields."""


class DialBackOutcome(StrEnum):
    """The result of a dial-back. The values are part of the wire format."""

    REACHED = "reached"
    SILENT = "silent"
    """No response: a router or firewall drops incoming connections."""
    REFUSED = "refused"
    """The host is up, but nothing listens on the port."""
    NO_ROUTE = "no route"
    NOT_TLS = "not tls"
    """Another program listens on the port."""
    STRANGER = "stranger"
    """A different p2ptrain node answered, possibly of another swarm."""
    TURNED_AWAY = "turned away"
    """The right peer answered but hung up or rejected the token."""
    UNSEEN = "unseen"
    """The request was relayed, so the sender's address is unknown."""
    FORBIDDEN = "forbidden"
    """That address and port may not be dialled."""
    BUSY = "busy"
    """Too many requests."""
    NO_ANSWER = "no answer"
    """The member did not reply, or this version does not understand the reply."""


class DialBackRequest(Struct, frozen=True, array_like=True):
    """Asks a member to dial the sender's address at `port` and deliver `token`."""

    port: Annotated[int, Meta(ge=1, le=65535)]
    token: Annotated[bytes, Meta(min_length=TOKEN_BYTES, max_length=TOKEN_BYTES)]

    def __post_init__(self) -> None:
        if not is_peer_port(self.port):
            raise ValueError("no peer listens on that port")


class DialBackReply(Struct, frozen=True, array_like=True):
    """A member's report.

    Attributes:
        address: the request's source address with the dialled port; empty if unknown.
        clock_ms: the member's wall clock, in Unix milliseconds.
    """

    outcome: Annotated[str, Meta(max_length=limits.NAME_CHARS_MAX)]
    address: Annotated[str, Meta(max_length=limits.ADDRESS_CHARS_MAX)] = ""
    clock_ms: Annotated[int, Meta(ge=0, le=1 << 53)] = 0


class DialBackResult(NamedTuple):
    """The result of asking one member. Only REACHED and `via` are proven; the rest is its claim.

    Attributes:
        address: this node's address as the member sees it. Filter it with `agreed` before publishing it.
        via: the IP address the token came from; empty if it did not arrive.
        offset_s: the member's clock minus this node's, minus the reply's travel time.
    """

    peer: PeerId
    outcome: DialBackOutcome
    address: Address | None = None
    via: str = ""
    offset_s: Seconds | None = None


def agreed(seen: Iterable[DialBackResult]) -> tuple[Address, ...]:
    """Return the addresses that two members reported, or that are the only report for their IP version."""
    named = [one.address for one in seen if one.address is not None]
    families = [":" in address.host for address in named]
    return tuple(
        dict.fromkeys(
            address
            for address, family in zip(named, families, strict=True)
            if families.count(family) == 1 or named.count(address) > 1
        )
    )


def proven(seen: Collection[DialBackResult]) -> tuple[Address, ...]:
    """Return the agreed addresses at which a member got through."""
    reached = [one.address for one in seen if one.outcome is DialBackOutcome.REACHED]
    return tuple(address for address in agreed(seen) if address in reached)


class _Awaited(Struct):
    """An outstanding token: the peer that must deliver it, and the address it came from."""

    peer: PeerId
    via: str = ""


class DialBack:
    """Both sides of dial-back. `path` returns a request's path; `opened` is called with every socket."""

    def __init__(
        self,
        context: PeerContext,
        allow: AddressFilter,
        path: Callable[[web.Request], ConnectionPath | None],
        opened: Callable[[socket.socket], None],
        clock: Clock = wall_clock,
    ) -> None:
        self._context = context
        self._allow = allow
        self._path = path
        self._opened = opened
        self._clock = clock
        self._each = Buckets(TRIES_PER_S, TRIES_BURST, limits.PEERS_MAX)
        self._all = TokenBucket(TRIES_ALL_PER_S, TRIES_ALL_BURST)
        self._trying = 0
        self._awaited: dict[bytes, _Awaited] = {}

    def routes(self) -> list[web.RouteDef]:
        return [web.post(DIAL_BACK_PATH, self._serve_request), web.put(DIAL_BACK_PATH, self._serve_token)]

    async def _serve_request(self, request: web.Request) -> web.StreamResponse:
        message = await read_message(request, DialBackRequest, REQUEST_BYTES_MAX)
        peer, path = peer_of(request), self._path(request)
        seen = path.address if path and not path.is_relayed else None
        address = Address(seen.host, message.port) if seen else None
        now = loop_time()
        if address is None:
            outcome = DialBackOutcome.UNSEEN
        elif not self._allow(address):
            outcome = DialBackOutcome.FORBIDDEN
        elif self._trying >= TRIES_AT_ONCE or not self._each.take(peer, now) or not self._all.take(now):
            outcome = DialBackOutcome.BUSY
        else:
            self._trying += 1
            try:
                outcome = await reach(peer, address, message.token, self._context, self._opened)
            finally:
                self._trying -= 1
        report = DialBackReply(outcome, str(address or ""), round(1000 * self._clock().timestamp()))
        return reply_with(report)

    async def ask_some(
        self, requester: Requester, peers: Iterable[PeerId], port: int
    ) -> list[DialBackResult]:
        """Ask the first `ASKED_MAX` peers concurrently."""
        asked = list(dict.fromkeys(peers))[:ASKED_MAX]
        return list(await asyncio.gather(*(self.ask(requester, peer, port) for peer in asked)))

    async def ask(self, requester: Requester, peer: PeerId, port: int) -> DialBackResult:
        """Ask one member to dial this node at `port`: the listening port, or the one mapped to it."""
        if len(self._awaited) >= PENDING_MAX:
            return DialBackResult(peer, DialBackOutcome.BUSY)
        token, awaited = secrets.token_bytes(TOKEN_BYTES), _Awaited(peer)
        self._awaited[token] = awaited
        try:
            data = msgspec.msgpack.encode(DialBackRequest(port, token))
            reply = await ask(requester, "POST", peer, DIAL_BACK_PATH, data=data, bytes_max=REPLY_BYTES_MAX)
            report = decode(reply.body, DialBackReply) if reply.status == 200 else DialBackReply("")
        except UnreachableError, RemoteProtocolError:
            report = DialBackReply("")
        finally:
            del self._awaited[token]
        outcome = DialBackOutcome.REACHED if awaited.via else _claimed_outcome(report.outcome)
        offset_s = report.clock_ms / 1000 - self._clock().timestamp() if report.clock_ms else None
        return DialBackResult(peer, outcome, address_or_none(report.address), awaited.via, offset_s)

    async def _serve_token(self, request: web.Request) -> web.StreamResponse:
        """Accept a token, but only from the expected peer and over a direct connection."""
        try:
            token = await read_body(request, TOKEN_BYTES)
        except RemoteProtocolError:
            raise web.HTTPBadRequest from None
        awaited, path = self._awaited.get(token), self._path(request)
        came_in = path.address if path and path.route == "direct" else None
        if awaited is None or awaited.peer != peer_of(request) or came_in is None:
            raise web.HTTPNotFound
        awaited.via = came_in.host
        return web.Response(status=204)


async def reach(
    peer: PeerId,
    address: Address,
    token: bytes,
    context: PeerContext,
    opened: Callable[[socket.socket], None] = lambda _: None,
) -> DialBackOutcome:
    """Dial a peer at one address and deliver a token, within `TRY_S`."""
    sock = socket.socket(family_of(address.host))
    sock.setblocking(False)
    opened(sock)
    step = DialBackOutcome.SILENT
    try:
        async with asyncio.timeout(TRY_S):
            await asyncio.get_running_loop().sock_connect(sock, (address.host, address.port))
            step = DialBackOutcome.NOT_TLS
            reader, writer = await asyncio.open_connection(
                sock=sock, ssl=context, server_hostname=host_name(peer), limit=STATUS_BYTES_MAX
            )
            step = DialBackOutcome.TURNED_AWAY
            try:
                writer.write(_request(peer, token))
                status = await reader.readline()
            finally:
                writer.transport.abort()
            return DialBackOutcome.REACHED if status.split(b" ")[1:2] == [b"204"] else step
    except TimeoutError:
        return step
    except ssl.SSLCertVerificationError:
        return DialBackOutcome.STRANGER
    except (OSError, ValueError) as error:
        if step is not DialBackOutcome.SILENT:
            return step
        return (
            DialBackOutcome.REFUSED if isinstance(error, ConnectionRefusedError) else DialBackOutcome.NO_ROUTE
        )
    finally:
        if sock.fileno() != -1:
            cut(sock)
            sock.close()


def _request(peer: PeerId, token: bytes) -> bytes:
    head = f"PUT {numbered(DIAL_BACK_PATH)} HTTP/1.1\r\nHost: {host_name(peer)}\r\nConnection: close\r\n"
    return f"{head}Content-Length: {len(token)}\r\n\r\n".encode() + token


def _claimed_outcome(text: str) -> DialBackOutcome:
    """Parse a member's claimed outcome. A claim of success without the token does not count."""
    try:
        outcome = DialBackOutcome(text)
    except ValueError:
        return DialBackOutcome.NO_ANSWER
    return DialBackOutcome.NO_ANSWER if outcome is DialBackOutcome.REACHED else outcome
