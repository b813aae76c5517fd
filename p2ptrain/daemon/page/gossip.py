"""Spreads summaries between neighbours.

POST /v1/summaries    a `SummaryExchange` -> another, with what the sender lacks; 404 if there is no page
"""

import math
from collections.abc import Callable
from contextlib import suppress
from typing import Annotated

import msgspec
from aiohttp import web
from msgspec import Meta, Struct

from p2ptrain.daemon.page.summary import DIGEST_BYTES, SUMMARY_BYTES_MAX, WITNESSES_MAX, SummaryStore
from p2ptrain.net.channel.server import peer_of, throttle
from p2ptrain.net.channel.sockets import loop_time
from p2ptrain.net.members.state_gossip import GossipTransport
from p2ptrain.net.reach.client import ask, read_body
from p2ptrain.net.trust.certificates import wall_clock
from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import RemoteProtocolError, UnreachableError
from p2ptrain.protocol.rate_limit import Buckets
from p2ptrain.protocol.types import PeerId, Seconds

SUMMARIES_PATH = "/v1/summaries"
EXCHANGE_BYTES_MAX = WITNESSES_MAX * SUMMARY_BYTES_MAX + limits.KIB

REQUESTS_PER_S, REQUESTS_BURST = 0.5, 8
"""An honest neighbour sends at most two requests every five seconds."""

AGAIN_S: Seconds = 600.0
"""A neighbour is asked this often even if nothing has changed here (guess)."""

_INVALID = (msgspec.DecodeError, RecursionError, RemoteProtocolError)
Digests = tuple[Annotated[bytes, Meta(max_length=DIGEST_BYTES)], ...]


class SummaryExchange(Struct, frozen=True, array_like=True):
    """The summaries that the sender holds, and those that the receiver lacks. Fields may only be appended."""

    held: Annotated[Digests, Meta(max_length=WITNESSES_MAX)]
    summaries: Annotated[tuple[bytes, ...], Meta(max_length=WITNESSES_MAX)] = ()
    shows_page: bool = False


class SummaryGossip:
    """Exchanges summaries if the swarm has a profile, or if this node or a neighbour shows the page.

    Attributes:
        shows_page: whether this node shows the page.
        has_exchanged: whether a neighbour has told this node what it missed.
    """

    def __init__(self, store: SummaryStore, has_profile: Callable[[], bool]) -> None:
        self.shows_page = self.has_exchanged = False
        self._store = store
        self._has_profile = has_profile
        self._wanted_until = -math.inf
        self._told: dict[PeerId, tuple[Seconds, Digests]] = {}
        self._rates = Buckets(REQUESTS_PER_S, REQUESTS_BURST, limits.PEERS_MAX)

    @property
    def is_active(self) -> bool:
        return self.shows_page or self._has_profile() or loop_time() < self._wanted_until

    def routes(self) -> list[web.RouteDef]:
        return [web.post(SUMMARIES_PATH, self._serve)]

    def greet(self, peer: PeerId) -> None:
        """Put a newly connected peer first in line."""
        self._told.pop(peer, None)

    async def exchange(self, transport: GossipTransport) -> None:
        """Exchange with the neighbour that has waited longest for news, if there is one."""
        now, held = loop_time(), self._digests()
        self._told = {peer: self._told.get(peer, (-math.inf, ())) for peer in transport.connected}
        due = [(at, peer) for peer, (at, told) in self._told.items() if told != held or now - at > AGAIN_S]
        if not due:
            return
        _, peer = min(due)
        self._told[peer] = now, held
        with suppress(UnreachableError, *_INVALID):
            if theirs := await self._ask(transport, peer, self._message(held)):
                self.has_exchanged = True
                mine = self._message(theirs.held)
                self._told[peer] = now, mine.held
                if mine.summaries:
                    await self._ask(transport, peer, mine)

    async def _ask(
        self, transport: GossipTransport, peer: PeerId, mine: SummaryExchange
    ) -> SummaryExchange | None:
        data = msgspec.msgpack.encode(mine)
        reply = await ask(transport, "POST", peer, SUMMARIES_PATH, data=data, bytes_max=EXCHANGE_BYTES_MAX)
        return self._take(reply.body) if reply.status == 200 else None

    async def _serve(self, request: web.Request) -> web.Response:
        throttle(self._rates, request)
        try:
            theirs = self._take(await read_body(request, EXCHANGE_BYTES_MAX))
        except _INVALID:
            raise web.HTTPBadRequest from None
        if not self.is_active:
            raise web.HTTPNotFound
        mine = self._message(theirs.held)
        if self.has_exchanged and peer_of(request) in self._told:
            self._told[peer_of(request)] = loop_time(), mine.held
        elif not self.has_exchanged:
            self.greet(peer_of(request))
        return web.Response(body=msgspec.msgpack.encode(mine))

    def _take(self, data: bytes) -> SummaryExchange:
        theirs = msgspec.msgpack.decode(data, type=SummaryExchange)
        if theirs.shows_page:
            self._wanted_until = loop_time() + 3 * AGAIN_S
        if self.is_active:
            self._store.merge(theirs.summaries, wall_clock().timestamp())
        return theirs

    def _digests(self) -> Digests:
        return tuple(one.digest for one in self._store.held)

    def _message(self, theirs: Digests) -> SummaryExchange:
        lacking = tuple(one.raw for one in self._store.held if one.digest not in theirs)
        return SummaryExchange(self._digests(), lacking, self.shows_page)
