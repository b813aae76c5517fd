"""Reaching peers that cannot be dialled.

Such a peer holds reservations at relays. A caller sends it a call through one of them, and the two then
connect in reverse, by hole punching, or through the relay.
"""

import socket
from collections.abc import Awaitable, Callable, Sequence
from random import Random

from aiohttp import web

from p2ptrain.net.addresses import AddressBook, Path, Way
from p2ptrain.net.channel.preamble import Arrivals
from p2ptrain.net.channel.sockets import Background
from p2ptrain.net.reach.client import Client
from p2ptrain.net.relay.client import Called, Caller, Observed, Punch, PunchWay, RelayWay, ReverseWay
from p2ptrain.net.relay.reservation import RelaysChanged, Reservations
from p2ptrain.net.relay.server import Relay, RelayBounds
from p2ptrain.net.relay.tunnel import Legs
from p2ptrain.protocol.types import PeerId


class Rendezvous:
    """Assembles the three roles: caller, callee and relay.

    Args:
        opened: called with every socket.
        adopt: serves the peer at the other end of a socket.
        bounds: limits on relaying for other peers; None disables relaying.

    Attributes:
        arrivals: receives the listener's connections that start with a preamble.
        own: set by the daemon; returns this node's addresses for reverse connections.
        candidates, changed: set by the daemon; see `Reservations`.
    """

    def __init__(
        self,
        me: PeerId,
        lines: Client,
        book: AddressBook,
        *,
        refused: Callable[[PeerId], bool],
        opened: Callable[[socket.socket], None],
        adopt: Callable[[socket.socket, Path], None],
        punch: Punch,
        observed: Observed,
        bounds: RelayBounds | None,
        rng: Random,
    ) -> None:
        self._me = me
        self.own: Callable[[], Sequence[str]] = tuple
        self.candidates: Callable[[], Sequence[PeerId]] = tuple
        self.changed: RelaysChanged = lambda _: None
        self.arrivals = Arrivals()
        self.relay = None if bounds is None else Relay(self.arrivals, refused, bounds, opened)
        self._legs = Legs(lines, lines.where, opened)
        self._called = Called(
            self.arrivals,
            self._legs,
            adopt,
            allow=book.allow,
            refused=refused,
            punch=punch,
            observed=observed,
            opened=opened,
        )
        self.reservations = Reservations(
            lines,
            self._called.answer,
            lambda: self.candidates(),
            lambda relays: self.changed(relays),
            rng,
        )
        caller = Caller(lines, lambda peer: [relay for relay in book.relays_of(peer) if relay != me])
        self.ways: tuple[Way, ...] = (
            ReverseWay(caller, self.arrivals, lambda: self.own(), self._guest),
            PunchWay(caller, self.arrivals, book.allow, punch, observed),
            RelayWay(caller, self._legs),
        )
        self._background = Background()

    def routes(self) -> list[web.RouteDef]:
        return self.relay.routes() if self.relay else []

    def start(self) -> None:
        """Start holding reservations whenever there are candidates."""
        self._background.start(self.reservations.run())

    def _guest(self, peer: PeerId) -> Awaitable[socket.socket] | None:
        return self.relay.call_in(self._me, peer) if self.relay and peer in self.relay.guests else None

    async def close(self) -> None:
        """Stop answering calls, release the reservations and end all relayed sessions."""
        await self._background.cancel()
        await self.reservations.close()
        await self._called.close()
        if self.relay:
            await self.relay.close()
        await self._legs.close()
