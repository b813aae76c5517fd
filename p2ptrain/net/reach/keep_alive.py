"""Keeps the connections that carry weights open from one round to the next.

GET /alive -> 204

Behind routers, a new connection costs a call through a relay and five round trips. An idle one would be
closed by either end, by a relay or by a router, so it gets a small request every few seconds.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass

from aiohttp import web

from p2ptrain.net.event_loop import Background, loop_time
from p2ptrain.net.reach.client import CONNECTION_ERRORS, PeerClient, ask
from p2ptrain.protocol.types import PeerId, Seconds

ALIVE_PATH = "/alive"

REPLY_BYTES_MAX = 1024
"""Room for the body of an aiohttp error response."""

PING_AFTER_S: Seconds = 6.5
CHECK_EVERY_S: Seconds = 2.0
"""Their sum is below the connector's `UNUSED_S`."""

KEEP_S: Seconds = 2 * 3600.0
"""How long a partner's connections outlast the last transfer: twice the longest wait for a round."""

KEPT_MIN, KEPT_MAX = 2, 6
"""The most that a partner keeps. A second is opened when two requests meet, and would soon be needed again. A
lossy line takes three for each of two pieces."""

PING_WAIT_S: Seconds = 2.0
"""A transfer waits this long for a connection that is being pinged, and then dials another."""


@dataclass
class _Partner:
    downloads: int = 0
    connections: int = KEPT_MIN
    used_at: Seconds = 0.0
    pings: asyncio.Task[None] | None = None

    @property
    def is_pinged(self) -> bool:
        return self.pings is not None and not self.pings.done()


class KeepAlive:
    """Pings the idle connections to each member that sends weights, for as long as it `is_wanted`."""

    def __init__(self, client: PeerClient, is_wanted: Callable[[PeerId], bool]) -> None:
        self._client = client
        self._is_wanted = is_wanted
        self._partners: dict[PeerId, _Partner] = {}
        self._has_partners = asyncio.Event()
        self._background = Background()

    def routes(self) -> list[web.RouteDef]:
        return [web.get(ALIVE_PATH, _serve, allow_head=False)]

    @contextlib.asynccontextmanager
    async def using(self, peer: PeerId) -> AsyncIterator[None]:
        """Wrap a download. As many connections may stay open as downloads have used at once."""
        partner = self._partners.setdefault(peer, _Partner())
        self._has_partners.set()
        partner.downloads += 1
        partner.connections = min(max(partner.connections, partner.downloads), KEPT_MAX)
        try:
            if partner.pings is not None and partner.is_pinged:
                await asyncio.wait([partner.pings], timeout=PING_WAIT_S)
            yield
        finally:
            partner.downloads -= 1
            partner.used_at = loop_time()

    async def run(self) -> None:
        try:
            while True:
                await self._has_partners.wait()
                await asyncio.sleep(CHECK_EVERY_S)
                self._check()
        finally:
            await self._background.cancel()

    def _check(self) -> None:
        now = loop_time()
        for peer, partner in list(self._partners.items()):
            is_over = now - partner.used_at > KEEP_S or not self._is_wanted(peer)
            if is_over and not partner.downloads:
                del self._partners[peer]
            elif not partner.is_pinged:
                self._client.drop_idle(peer, keep=partner.connections)
                due = sum(now - since >= PING_AFTER_S for since in self._client.idle_since(peer))
                partner.pings = self._background.start(self._ping(peer, due)) if due else None
        if not self._partners:
            self._has_partners.clear()

    async def _ping(self, peer: PeerId, connections: int) -> None:
        """Requests that start together take the connections that have been idle for longest."""

        async def ping() -> None:
            with contextlib.suppress(*CONNECTION_ERRORS):  # that connection is closed, and the next is new
                await ask(self._client, "GET", peer, ALIVE_PATH, bytes_max=REPLY_BYTES_MAX)

        await asyncio.gather(*(ping() for _ in range(connections)))


async def _serve(_: web.Request) -> web.StreamResponse:
    return web.Response(status=204)
