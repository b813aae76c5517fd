"""The ways to a peer: direct, reversed, punched or relayed."""

from collections.abc import Awaitable, Callable
from socket import socket as Socket  # noqa: N812 - a field has its name
from typing import Literal, NamedTuple

from p2ptrain.net.addresses import Address
from p2ptrain.protocol.types import PeerId, short

RouteName = Literal["direct", "reverse", "punched", "relay"]
"""In order of preference."""


class ConnectionPath(NamedTuple):
    """The path of a connection.

    Attributes:
        route: how it was established.
        address: the remote end of the TCP connection (the relay, if there is one), if known.
        relay: the member that forwards the traffic.
    """

    route: RouteName
    address: Address | None = None
    relay: PeerId | None = None

    @property
    def is_relayed(self) -> bool:
        return self.route == "relay"

    def __str__(self) -> str:
        if self.relay:
            return f"relay through {short(self.relay)}"
        return f"{self.route} {self.address.host} port {self.address.port}" if self.address else self.route


class OpenSocket(NamedTuple):
    """A connected, non-blocking TCP socket on which this node will be the TLS client."""

    socket: Socket
    path: ConnectionPath


class RouteError(OSError):
    """A route did not reach the peer. The message is meant for the user."""


class NoRouteError(RouteError):
    """A route could not even be tried, which implies nothing about the peer."""


class PeerRoute(NamedTuple):
    """A method of connecting to peers.

    `open` raises OSError on failure, and NoRouteError at once if the route does not apply. The caller owns
    the socket; failure or cancellation leaves none open.
    """

    name: RouteName
    open: Callable[[PeerId], Awaitable[OpenSocket]]
