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

from aiohttp import web
from msgspec import Meta, Struct

from p2ptrain.net.admission.admitting import COUNTS_MAX, Admission
from p2ptrain.net.event_loop import Background
from p2ptrain.net.reach.client import Requester
from p2ptrain.net.reach.endpoint import Endpoint
from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.protocol.messages import Key, Natural
from p2ptrain.protocol.types import PeerId, Seconds

ASK_S: Seconds = 4.0
"""As long as a steward waits for the founder: it must fit into a newcomer's connection."""

_IssuerAndInvite = Annotated[bytes, Meta(min_length=64, max_length=64)]


class Counts(Struct, frozen=True, array_like=True):
    """What each issuer has admitted, as in `AdmissionRegistry.elsewhere`, and the sender's open joins."""

    admitted: Annotated[dict[_IssuerAndInvite, Natural], Meta(max_length=COUNTS_MAX)]
    open: Annotated[dict[Key, Natural], Meta(max_length=COUNTS_MAX)]


USES = Endpoint("/uses", Counts, Counts, 128 * limits.KIB, per_s=2.0, at_once=256)
"""Two questions for each join, at the rate that an issuer takes joins from a few classrooms."""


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
        self._background = Background()
        self._is_closed = False

    def routes(self) -> list[web.RouteDef]:
        return [USES.route(self._answer)]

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
                counts = await USES.ask(self.transport, peer, self._counts())
            if counts is not None:
                self._hear(counts)
                return counts.open
        return {}

    def _answer(self, peer: PeerId, theirs: Counts) -> Counts | None:
        if self._admission() is None or peer not in self._issuers():
            return None
        self._hear(theirs)
        return self._counts()

    def _counts(self) -> Counts:
        admission = self._admission()
        return Counts(admission.book.counts_by_issuer(self._here) if admission else {}, dict(self._open))

    def _hear(self, counts: Counts) -> None:
        if admission := self._admission():
            with suppress(OSError):  # an issuer with a full disk admits nobody
                admission.hear(
                    {key: n for key, n in counts.admitted.items() if not key.startswith(self._here)}
                )
