"""Counts an invite's uses across issuers, so that one for a single computer admits a single computer.

POST /uses    the sender's `Counts` -> the receiver's

An issuer marks a join as open, asks the others, and only then decides. Of two that decide at once, at least
one sees the other's mark. Issuers that cannot reach each other go by the counts that they last heard.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import asynccontextmanager, suppress
from typing import Annotated

import msgspec
from aiohttp import web
from msgspec import Meta, Struct

from p2ptrain.net.admission.admitting import COUNTS_MAX, Admission
from p2ptrain.net.channel.server import peer_of, throttle
from p2ptrain.net.event_loop import Background
from p2ptrain.net.reach.client import Requester, ask, read_message, reply_with
from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.protocol.messages import Key, Natural, decode
from p2ptrain.protocol.rate_limit import Buckets
from p2ptrain.protocol.types import PeerId, Seconds

USES_PATH = "/uses"
BYTES_MAX = 128 * limits.KIB

ASK_S: Seconds = 4.0
"""As long as a steward waits for the founder: it must fit into a newcomer's connection."""

EXCHANGES_PER_S, EXCHANGES_BURST = 2.0, 256
"""Two for each join, at the rate that an issuer takes joins from a few classrooms."""

_IssuerAndInvite = Annotated[bytes, Meta(min_length=64, max_length=64)]


class Counts(Struct, frozen=True, array_like=True):
    """What each issuer has admitted, as in `AdmissionBook.elsewhere`, and the sender's open joins."""

    admitted: Annotated[dict[_IssuerAndInvite, Natural], Meta(max_length=COUNTS_MAX)]
    open: Annotated[dict[Key, Natural], Meta(max_length=COUNTS_MAX)]


class InviteUses:
    """Set `transport` first.

    Args:
        admission: returns None while this node cannot admit.
        issuers: returns the other issuers.
        may_be_online: whether it is worth waiting for one.
    """

    def __init__(
        self,
        here: PeerId,
        admission: Callable[[], Admission | None],
        issuers: Callable[[], Collection[PeerId]],
        may_be_online: Callable[[PeerId], bool],
    ) -> None:
        self.transport: Requester
        self._here = here
        self._admission = admission
        self._issuers = issuers
        self._may_be_online = may_be_online
        self._open: Counter[bytes] = Counter()
        self._rates = Buckets(EXCHANGES_PER_S, EXCHANGES_BURST, limits.PEERS_MAX)
        self._background = Background()
        self._is_closed = False

    def routes(self) -> list[web.RouteDef]:
        return [web.post(USES_PATH, self._serve)]

    @asynccontextmanager
    async def deciding(self, invite: bytes) -> AsyncIterator[int]:
        """Bring the counts up to date, and yield how many joins by this invite are open at other issuers."""
        self._open[invite] += 1
        try:
            replies = await asyncio.gather(*map(self._exchange, self._online()))
            yield sum(one.get(invite, 0) for one in replies)
        finally:
            self._open -= Counter([invite])

    def share(self, *peers: PeerId) -> None:
        """Exchange counts in the background, by default with all issuers."""
        if self._admission() is not None and not self._is_closed:
            for peer in peers or self._online():
                self._background.start(self._exchange(peer))

    async def close(self) -> None:
        self._is_closed = True
        await self._background.cancel()

    def _online(self) -> list[PeerId]:
        return list(filter(self._may_be_online, self._issuers()))

    async def _exchange(self, peer: PeerId) -> dict[bytes, int]:
        """Return the peer's open joins."""
        with suppress(P2PTrainError, TimeoutError):
            async with asyncio.timeout(ASK_S):
                own = msgspec.msgpack.encode(self._counts())
                reply = await ask(self.transport, "POST", peer, USES_PATH, data=own, bytes_max=BYTES_MAX)
            if reply.status == 200:
                counts = decode(reply.body, Counts)
                self._hear(counts)
                return counts.open
        return {}

    async def _serve(self, request: web.Request) -> web.StreamResponse:
        throttle(self._rates, request)
        if self._admission() is None or peer_of(request) not in self._issuers():
            raise web.HTTPNotFound
        self._hear(await read_message(request, Counts, BYTES_MAX))
        return reply_with(self._counts())

    def _counts(self) -> Counts:
        admission = self._admission()
        return Counts(admission.book.counts_by_issuer(self._here) if admission else {}, dict(self._open))

    def _hear(self, counts: Counts) -> None:
        if admission := self._admission():
            with suppress(OSError):  # an issuer with a full disk admits nobody
                admission.hear(
                    {key: n for key, n in counts.admitted.items() if not key.startswith(self._here)}
                )
