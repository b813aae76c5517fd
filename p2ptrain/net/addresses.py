"""Ways to a peer: how a TCP connection to it comes about, before any TLS, and how people are told.

Where peers are: addresses as text, which may be dialled, and the book that dialling looks them up in.
"""

import ipaddress
import socket
from collections import OrderedDict
from collections.abc import Callable, Iterable
from functools import lru_cache
from typing import Literal, NamedTuple, Protocol

from p2ptrain.protocol import limits
from p2ptrain.protocol.types import PeerId, peer_from_text, short

PORT_MIN = 1024
"""Below live mail, web and printers of others: no peer may send us there."""

WEB_PORTS = (80, 443)
"""The exceptions: many networks let nothing else out. What listens there is sent the start of TLS only."""

_CLOUD_SERVICES = tuple(ipaddress.ip_network(f"169.254.{third}.0/24") for third in (0, 169, 170, 255))
"""Link-local, but no PC's: reserved by RFC 3927, or the metadata services of rented servers."""


class Address(NamedTuple):
    """An IP address, normalised, and a TCP port."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


VIA = "via:"
"""Before the id of a relay, in the place of an address."""

RELAYS_MAX = 4
"""A peer keeps two; a contact that is just being renewed may name old and new."""

NEAR_MAX = 64
"""Members on the same local network that are remembered: two class rooms (guess)."""

AddressFilter = Callable[[Address], bool]
"""Says whether an address may be dialled."""


@lru_cache(maxsize=limits.PEERS_MAX)
def parse_address(text: str) -> Address:
    """Read `1.2.3.4:5678` or `[2001:db8::1]:5678`; names are not addresses.

    Raises:
        ValueError: it is neither.
    """
    host, colon, port = text.rpartition(":")
    if not colon or not port.isascii() or not port.isdigit() or not 0 < int(port) < 65536:
        raise ValueError("not an address with a port")
    if host.startswith("[") and host.endswith("]"):
        return Address(plain_host(str(ipaddress.IPv6Address(host[1:-1]))), int(port))
    return Address(str(ipaddress.IPv4Address(host)), int(port))


def plain_host(host: str) -> str:
    """Write an IP address in one way: without scope, and IPv4 also where a socket says `::ffff:1.2.3.4`."""
    ip = ipaddress.ip_address(host.partition("%")[0])
    mapped = ip.ipv4_mapped if isinstance(ip, ipaddress.IPv6Address) else None
    return str(mapped or ip)


def is_peer_port(port: int) -> bool:
    """Say whether a peer may listen on a TCP port."""
    return port >= PORT_MIN or port in WEB_PORTS


def is_peer_host(host: str) -> bool:
    """Say whether another computer can have an IP address.

    Two PCs on one cable have link-local ones only. Those of IPv6 mean nothing without their interface.
    """
    ip = ipaddress.ip_address(host)
    if ip.is_link_local:
        return ip.version == 4 and not any(ip in network for network in _CLOUD_SERVICES)
    return not (ip.is_loopback or ip.is_multicast or ip.is_unspecified or ip.is_reserved)


def is_link_local(text: str) -> bool:
    """Say whether an IPv4 address, with or without a port, is one that a computer gave itself."""
    return text.startswith("169.254.")


def is_dialable(address: Address, *, loopback: bool = False) -> bool:
    """Say whether an address can be a peer's: no group, no system port, and this computer only if allowed.

    Addresses of private networks are: homes are full of them.
    """
    ip = ipaddress.ip_address(address.host)
    if not is_peer_port(address.port) or (ip.is_link_local and address.port < PORT_MIN):
        return False
    return loopback if ip.is_loopback else is_peer_host(address.host)


class Known(NamedTuple):
    """What one peer says of itself: its addresses, and the relays that pass calls on to it."""

    addresses: tuple[Address, ...] = ()
    relays: tuple[PeerId, ...] = ()


@lru_cache(maxsize=limits.PEERS_MAX)
def is_public(host: str) -> bool:
    """Say whether the whole internet knows this IP address; not so for private ones and those of carriers."""
    ip = ipaddress.ip_address(host)
    return ip.is_global and not ip.is_multicast


class AddressBook:
    """Knows where peers are, so that every dialled address passed one filter.

    Args:
        allow: says which addresses may be dialled.
        may_add: says whether a peer may name an address that it did not name before; asked once for each.
    """

    def __init__(self, allow: AddressFilter, may_add: Callable[[PeerId], bool] = lambda _: True) -> None:
        self.allow = allow
        self._may_add = may_add
        self._known: OrderedDict[PeerId, Known] = OrderedDict()
        self._near: OrderedDict[PeerId, tuple[Address, ...]] = OrderedDict()

    def learn(self, peer: PeerId, texts: Iterable[str]) -> tuple[Address, ...]:
        """Replace what is known of a peer by what can be used of this; nothing of it: keep the old.

        Args:
            peer: whom it is about.
            texts: addresses, and relays as `via:<peer id>`.

        Returns:
            The addresses that are known now.
        """
        old = self._known.get(peer, Known()).addresses
        addresses: dict[Address, None] = {}
        relays: dict[PeerId, None] = {}
        for text in texts:
            try:
                if text.startswith(VIA):
                    relays[peer_from_text(text.removeprefix(VIA))] = None
                elif self.allow(address := parse_address(text)) and (address in old or self._may_add(peer)):
                    addresses[address] = None
            except ValueError:
                continue
        relays.pop(peer, None)
        if addresses or relays:
            ordered = sorted(addresses, key=_distance)[: limits.ADDRESSES_MAX]
            self._known[peer] = Known(tuple(ordered), tuple(relays)[:RELAYS_MAX])
        if peer in self._known:
            self._known.move_to_end(peer)
            if len(self._known) > limits.PEERS_MAX:
                self._known.popitem(last=False)
        return self._known.get(peer, Known()).addresses

    def hint(self, peer: PeerId, addresses: Iterable[Address]) -> None:
        """Replace where a peer is said to be nearby, to be tried before what it says itself; none: forget."""
        self._near.pop(peer, None)
        if good := tuple(address for address in addresses if self.allow(address))[: limits.ADDRESSES_MAX]:
            self._near[peer] = good
        if len(self._near) > NEAR_MAX:
            self._near.popitem(last=False)

    def addresses_of(self, peer: PeerId) -> tuple[Address, ...]:
        """Return where to dial a peer: nearby, then public IPv6, public IPv4 and private addresses."""
        known = self._known.get(peer, Known()).addresses
        return tuple(dict.fromkeys((*self._near.get(peer, ()), *known)))

    def relays_of(self, peer: PeerId) -> tuple[PeerId, ...]:
        """Return the relays at which a peer can be called."""
        return self._known.get(peer, Known()).relays

    def knows(self, peer: PeerId) -> bool:
        """Say whether there is any way to try."""
        return peer in self._near or peer in self._known


@lru_cache(maxsize=limits.PEERS_MAX)
def _distance(address: Address) -> int:
    """Order addresses: IPv6 has no routers that hide it, and a private address is seldom of this network."""
    ip = ipaddress.ip_address(address.host)
    if not ip.is_global:
        return 2
    return 0 if ip.version == 6 else 1


WayName = Literal["direct", "reverse", "punched", "relay"]
"""In the order in which they are tried."""


class Path(NamedTuple):
    """How a connection runs.

    way: how it came about.
    address: the other end of the TCP connection, which is the relay's if there is one; None: not known.
    relay: the member that passes everything on.
    """

    way: WayName
    address: Address | None = None
    relay: PeerId | None = None

    @property
    def is_relayed(self) -> bool:
        """Whether bytes take the detour through another member."""
        return self.way == "relay"

    def __str__(self) -> str:
        if self.relay:
            return f"relay through {short(self.relay)}"
        return f"{self.way} {self.address.host} port {self.address.port}" if self.address else self.way


class Opened(NamedTuple):
    """A connected, non-blocking TCP socket, over which this node does TLS as client."""

    socket: socket.socket
    path: Path


class WayError(OSError):
    """A way did not lead to the peer; the text says why, for people."""


class NoWayError(WayError):
    """A way was not tried, which says nothing of the peer: nothing is known that it could begin with."""


class Way(Protocol):
    """One way to reach peers.

    Whoever opened the socket gives it away with the answer; an `open` that is cancelled or fails leaves
    none behind.
    """

    @property
    def name(self) -> WayName:
        """Which of the ways this is."""
        ...

    async def open(self, peer: PeerId) -> Opened:
        """Bring a connection to a peer.

        Raises:
            OSError: not in this way; `WayError` says more than a number.
            NoWayError: at once.
        """
        ...
