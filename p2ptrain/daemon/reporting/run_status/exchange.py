"""Asks a neighbour what happened while this computer was away, and answers others.

GET /account    -> a `Past` as msgpack
"""

import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from types import NoneType
from typing import Annotated

from aiohttp import web
from msgspec import Meta, Struct

from p2ptrain.control.run import Member, RunPoint, RunRollback, Stage
from p2ptrain.daemon.reporting.run_status.curve import ROLLBACKS_MAX
from p2ptrain.daemon.reporting.run_status.roster import AWAY_MAX
from p2ptrain.net.admission.state_gossip import GossipTransport
from p2ptrain.net.event_loop import loop_time
from p2ptrain.net.reach.endpoint import Endpoint
from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import RemoteProtocolError, UnreachableError
from p2ptrain.protocol.types import PeerId, Seconds

POINTS_MAX = 2048

AGAIN_S: Seconds = 1800.0
"""A node sees for itself what happens while it is connected."""

RETRY_S: Seconds = 60.0


class Past(Struct, frozen=True, array_like=True):
    """The part of an `Account` that others cannot see for themselves. Fields may only be appended."""

    stage: Stage
    curve: Annotated[tuple[RunPoint, ...], Meta(max_length=POINTS_MAX)]
    rollbacks: Annotated[tuple[RunRollback, ...], Meta(max_length=ROLLBACKS_MAX)]
    away: Annotated[tuple[Member, ...], Meta(max_length=AWAY_MAX)]


ACCOUNT = Endpoint("/account", NoneType, Past, 512 * limits.KIB, per_s=0.05, at_once=4)


class Exchange:
    def __init__(self, transport: GossipTransport, own: Callable[[], Past]) -> None:
        self._transport = transport
        self._own = own
        self._due: dict[PeerId, Seconds] = {}

    def routes(self) -> list[web.RouteDef]:
        return [ACCOUNT.route(lambda *_: self._own())]

    async def fetch(self, sources: Sequence[PeerId], stage: int) -> tuple[PeerId, Past] | None:
        """Ask the first of these neighbours that is new or due, if any."""
        self._due = {peer: self._due.get(peer, -math.inf) for peer in sources}
        peer = next((one for one in sources if self._due[one] <= loop_time()), None)
        if peer is None:
            return None
        self._due[peer] = loop_time() + RETRY_S
        with suppress(UnreachableError, RemoteProtocolError):
            past = await ACCOUNT.ask(self._transport, peer, None)
            if past is not None and any(one.stage == stage for one in past.curve):
                self._due[peer] = loop_time() + AGAIN_S
            if past is not None and past.stage == stage:
                return peer, past
        return None
