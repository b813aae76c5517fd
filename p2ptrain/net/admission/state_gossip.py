"""Spreads the swarm state: peers compare it when they connect and push a newer one to their neighbours.

GET /state     -> the signed state, empty if there is none; 304 if `If-None-Match` matches
PUT /state     the signed state -> 204, or 400 if the root did not sign it
"""

import asyncio
import hashlib
from collections import deque
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from typing import Protocol

from aiohttp import web

from p2ptrain.net.admission.swarm_state import STATE_BYTES_MAX, SwarmStateStore
from p2ptrain.net.channel.server import peer_of, throttle
from p2ptrain.net.event_loop import Background
from p2ptrain.net.reach.client import Requester, ask, read_body
from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import Offence, RemoteProtocolError, UnreachableError
from p2ptrain.protocol.rate_limit import Buckets
from p2ptrain.protocol.types import PeerId, Seconds

STATE_PATH = "/state"

COMPARE_EVERY_S: Seconds = 60.0
"""Lets undiallable members catch up (guess). "Unchanged" takes 100 bytes, and possibly a handshake."""

EXCHANGES_PER_S = 0.5
EXCHANGES_BURST = 16
"""One request per new connection and one per change (guess)."""

Offended = Callable[[PeerId, Offence, str], None]


class GossipTransport(Requester, Protocol):
    """The part of the transport that state gossip uses."""

    @property
    def connected(self) -> Collection[PeerId]:
        """The peers that are connected now."""

    def agrees(self, peer: PeerId) -> bool:
        """Return whether a peer had the same state when it connected."""


class StateGossip:
    """Spreads the swarm state. Set `transport` first. `offended` reports protocol violations.

    Attributes:
        compared: called with a peer once it is known to have no newer state than this node.
    """

    def __init__(self, store: SwarmStateStore, offended: Offended) -> None:
        self.transport: GossipTransport
        self.compared: Callable[[PeerId], None] = lambda _: None
        self._store = store
        self._offended = offended
        self._rates = Buckets(EXCHANGES_PER_S, EXCHANGES_BURST, limits.PEERS_MAX)
        self._background = Background()

    def routes(self) -> list[web.RouteDef]:
        return [web.get(STATE_PATH, self._serve_get, allow_head=False), web.put(STATE_PATH, self._serve_put)]

    async def _serve_get(self, request: web.Request) -> web.StreamResponse:
        throttle(self._rates, request)
        tag = tag_of(self._store.raw)
        if request.headers.get("If-None-Match") == tag:
            return web.Response(status=304, headers={"ETag": tag})
        return web.Response(body=self._store.raw, headers={"ETag": tag})

    async def _serve_put(self, request: web.Request) -> web.StreamResponse:
        throttle(self._rates, request)
        peer = peer_of(request)
        try:
            self._adopt(await read_body(request, STATE_BYTES_MAX), peer)
        except RemoteProtocolError as error:
            self._offended(peer, error.offence, error.detail)
            raise web.HTTPBadRequest from None
        return web.Response(status=204)

    def greet(self, peer: PeerId) -> None:
        """Compare states with a new peer, unless the handshake showed that they match."""
        if self.transport.agrees(peer):
            self.compared(peer)
        else:
            self._background.start(self.compare(peer))

    @property
    def name(self) -> str:
        """The tag of this node's state."""
        return tag_of(self._store.raw).strip('"')

    def broadcast(self, source: PeerId | None = None) -> None:
        """Push the state to all connected peers except its source."""
        for peer in self.transport.connected:
            if peer != source:
                self._background.start(self._push(peer))

    async def run(self) -> None:
        """Compare with the connected peers in turn, until cancelled."""
        turns: deque[PeerId] = deque()
        while True:
            await asyncio.sleep(COMPARE_EVERY_S)
            up = self.transport.connected
            turns = deque(peer for peer in turns if peer in up) or deque(up)
            if turns:
                await self.compare(turns.popleft())

    async def close(self) -> None:
        await self._background.cancel()

    async def compare(self, peer: PeerId) -> None:
        """Exchange states with a peer, so that both have the newer one."""
        headers = {"If-None-Match": tag_of(self._store.raw)}
        with exchange_with(peer, self._offended):
            reply = await ask(
                self.transport, "GET", peer, STATE_PATH, headers=headers, bytes_max=STATE_BYTES_MAX
            )
            if reply.status == 200 and not self._adopt(reply.body, peer) and reply.body != self._store.raw:
                await self._push(peer)
            if reply.status in (200, 304):
                self.compared(peer)

    async def _push(self, peer: PeerId) -> None:
        with exchange_with(peer, self._offended):
            await ask(
                self.transport, "PUT", peer, STATE_PATH, data=self._store.raw, bytes_max=STATE_BYTES_MAX
            )

    def _adopt(self, raw: bytes, source: PeerId) -> bool:
        newer = self._store.adopt(raw)
        if newer:
            self.broadcast(source)
        return newer


@contextmanager
def exchange_with(peer: PeerId, offended: Offended) -> Iterator[None]:
    """Report a protocol violation in the block. A lost connection is ignored: one side will try again."""
    try:
        with suppress(UnreachableError):
            yield
    except RemoteProtocolError as error:
        offended(peer, error.offence, error.detail)


def tag_of(raw: bytes) -> str:
    """Return the HTTP entity tag of a state."""
    return f'"{hashlib.sha256(raw).hexdigest()[:32]}"'
