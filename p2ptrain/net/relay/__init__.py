"""Reaching peers that cannot be dialled.

Such a peer holds reservations at relays. A caller sends it a call through one of them, and the two then
connect in reverse, by hole punching, or through the relay.
"""

import socket
from collections.abc import Awaitable, Callable, Sequence
from random import Random

from aiohttp import web

from p2ptrain.net.addresses import AddressBook, ConnectionPath, PeerRoute
from p2ptrain.net.channel.preamble import Arrivals
from p2ptrain.net.channel.sockets import Background
from p2ptrain.net.reach.client import PeerClient
from p2ptrain.net.relay.client import Callee, Caller, Observed, Punch, PunchRoute, RelayRoute, ReverseRoute
from p2ptrain.net.relay.reservation import RelaysChanged, Reservations
from p2ptrain.net.relay.server import Relay, RelayLimits
from p2ptrain.net.relay.tunnel import Tunnels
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
        client: PeerClient,
        book: AddressBook,
        *,
        refused: Callable[[PeerId], bool],
        opened: Callable[[socket.socket], None],
        adopt: Callable[[socket.socket, ConnectionPath], None],
        punch: Punch,
        observed: Observed,
        bounds: RelayLimits | None,
        rng: Random,
    ) -> None:
        self._me = me
        self.own: Callable[[], Sequence[str]] = tuple
        self.candidates: Callable[[], Sequence[PeerId]] = tuple
        self.changed: RelaysChanged = lambda _: None
        self.arrivals = Arrivals()
        self.relay = None if bounds is None else Relay(self.arrivals, refused, bounds, opened)
        self._tunnels = Tunnels(client, client.where, opened)
        self._callee = Callee(
            self.arrivals,
            self._tunnels,
            adopt,
            allow=book.allow,
            refused=refused,
            punch=punch,
            observed=observed,
            opened=opened,
        )
        self.reservations = Reservations(
            client,
            self._callee.answer,
            lambda: self.candidates(),
            lambda relays: self.changed(relays),
            rng,
        )
        caller = Caller(client, lambda peer: [relay for relay in book.relays_of(peer) if relay != me])
        self.fallbacks: tuple[PeerRoute, ...] = (
            ReverseRoute(caller, self.arrivals, lambda: self.own(), self._guest),
            PunchRoute(caller, self.arrivals, book.allow, punch, observed),
            RelayRoute(caller, self._tunnels),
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
        await self._callee.close()
        if self.relay:
            await self.relay.close()
        await self._tunnels.close()
