"""Addresses of peers and of local interfaces, the rules for dialling them, and the routes to a peer."""

import ipaddress
import re
import socket
from collections.abc import Awaitable, Callable, Iterable
from functools import lru_cache
from typing import Literal, NamedTuple

import psutil
from msgspec import Struct

from p2ptrain.protocol import limits
from p2ptrain.protocol.types import PeerId, peer_from_text, remember, short

PORT_MIN = 1024
"""Lower ports belong to mail, web and print services, which a peer must not make this node dial."""

WEB_PORTS = (80, 443)
"""Allowed because many networks block all other ports. They only ever receive a TLS handshake."""

_CLOUD_SERVICES = tuple(ipaddress.ip_network(f"169.254.{third}.0/24") for third in (0, 169, 170, 255))
"""Link-local ranges that no PC uses: reserved by RFC 3927, or cloud metadata services."""

CARRIER_NAT = ipaddress.ip_network("100.64.0.0/10")
"""The addresses that a provider shares among its customers (RFC 6598)."""

INTERNET_HOSTS = {4: "192.0.2.1", 6: "2001:db8::1"}
"""Unassigned addresses (RFC 5737, RFC 3849) by IP version, for looking up the route to the internet."""

VIA = "via:"
"""Prefix of a relay's id in an address list."""

RELAYS_MAX = 4
"""A peer uses two relays, but a contact may list both old and new ones during a change."""

NEAR_MAX = 64
"""Local-network members to remember: two classrooms (guess)."""

INTERFACES_MAX = 16
"""A PC has two or three; any more are usually virtual (guess)."""

_VIRTUAL = re.compile(r"(docker|podman|virbr|lxcbr|lxdbr|cni|vmnet|vboxnet|flannel|veth)|br-[0-9a-f]{12}$")
"""Bridges to containers and virtual machines: every computer has the same addresses there."""

_NO_NEIGHBOURS = ("loopback", "pointopoint")
"""Flags of interfaces without neighbours: loopback, VPNs and modems."""

IP_FAMILIES = (socket.AF_INET, socket.AF_INET6)
_IpInterface = ipaddress.IPv4Interface | ipaddress.IPv6Interface


RouteName = Literal["direct", "reverse", "punched", "relay"]
"""In order of preference."""


class Address(NamedTuple):
    """A normalised IP address and a TCP port."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


AddressFilter = Callable[[Address], bool]
"""Returns whether an address may be dialled."""


@lru_cache(maxsize=limits.PEERS_MAX)
def parse_address(text: str) -> Address:
    """Parse `1.2.3.4:5678` or `[2001:db8::1]:5678`. Anything else, even a host name, raises ValueError."""
    host, colon, port = text.rpartition(":")
    if not colon or not port.isascii() or not port.isdigit() or not 0 < int(port) < 65536:
        raise ValueError("not an address with a port")
    if host.startswith("[") and host.endswith("]"):
        return Address(plain_host(str(ipaddress.IPv6Address(host[1:-1]))), int(port))
    return Address(str(ipaddress.IPv4Address(host)), int(port))


def address_or_none(text: str) -> Address | None:
    try:
        return parse_address(text)
    except ValueError:
        return None


def family_of(host: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in host else socket.AF_INET


def plain_host(host: str) -> str:
    """Normalise an IP address: drop the scope, and unwrap IPv4-mapped forms like `::ffff:1.2.3.4`."""
    ip = ipaddress.ip_address(host.partition("%")[0])
    mapped = ip.ipv4_mapped if isinstance(ip, ipaddress.IPv6Address) else None
    return str(mapped or ip)


def ip_version(text: str) -> int:
    """Return 4 or 6, or 0 if the text is not an IP address."""
    try:
        return ipaddress.ip_address(text).version
    except ValueError:
        return 0


def is_wildcard(listen: str) -> bool:
    """Return whether a host to listen on stands for all addresses: it is empty, `0.0.0.0` or `::`."""
    return not listen or ipaddress.ip_address(listen).is_unspecified


def is_peer_port(port: int) -> bool:
    """Return whether a peer may listen on a TCP port."""
    return port >= PORT_MIN or port in WEB_PORTS


def is_peer_host(host: str) -> bool:
    """Return whether an IP address can belong to another computer.

    Two PCs joined by a cable have only link-local addresses. IPv6 ones are useless without their interface.
    """
    ip = ipaddress.ip_address(host)
    if ip.is_link_local:
        return ip.version == 4 and not any(ip in network for network in _CLOUD_SERVICES)
    return not (ip.is_loopback or ip.is_multicast or ip.is_unspecified or ip.is_reserved)


@lru_cache(maxsize=limits.PEERS_MAX)
def is_public(host: str) -> bool:
    """Return whether an IP address is globally routable, unlike private and carrier NAT addresses."""
    ip = ipaddress.ip_address(host)
    return ip.is_global and not ip.is_multicast


def is_link_local(text: str) -> bool:
    """Return whether an IPv4 address, with or without a port, is self-assigned."""
    return text.startswith("169.254.")


def is_dialable(address: Address, *, loopback: bool = False) -> bool:
    """Return whether a peer can have this address. Private ones count; multicast and system ports do not."""
    ip = ipaddress.ip_address(address.host)
    if not is_peer_port(address.port) or (ip.is_link_local and address.port < PORT_MIN):
        return False
    return loopback if ip.is_loopback else is_peer_host(address.host)


class Announced(NamedTuple):
    """The addresses and relays that a peer announces."""

    addresses: tuple[Address, ...] = ()
    relays: tuple[PeerId, ...] = ()


class AddressBook:
    """Stores peer addresses, so that every dialled address has passed the filter `allow`.

    `may_add` is called once for each address a peer has not announced before, and can reject it.
    """

    def __init__(self, allow: AddressFilter, may_add: Callable[[PeerId], bool] = lambda _: True) -> None:
        self.allow = allow
        self._may_add = may_add
        self._known: dict[PeerId, Announced] = {}
        self._near: dict[PeerId, tuple[Address, ...]] = {}

    def learn(self, peer: PeerId, texts: Iterable[str]) -> tuple[Address, ...]:
        """Replace a peer's entry, unless none of `texts` is usable, and return its current addresses.

        `texts` holds addresses, and relays in the form `via:<peer id>`.
        """
        old = self._known.get(peer, Announced()).addresses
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
            ordered = sorted(addresses, key=_rank)[: limits.ADDRESSES_MAX]
            self._known[peer] = Announced(tuple(ordered), tuple(relays)[:RELAYS_MAX])
        if peer in self._known:
            remember(self._known, peer, self._known[peer], limits.PEERS_MAX)
        return self._known.get(peer, Announced()).addresses

    def hint(self, peer: PeerId, addresses: Iterable[Address]) -> None:
        """Replace a peer's local-network addresses, which are tried before those it announces."""
        self._near.pop(peer, None)
        if allowed := tuple(address for address in addresses if self.allow(address))[: limits.ADDRESSES_MAX]:
            remember(self._near, peer, allowed, NEAR_MAX)

    def addresses_of(self, peer: PeerId) -> tuple[Address, ...]:
        """Return where to dial a peer: nearby, then public IPv6, public IPv4 and private addresses."""
        known = self._known.get(peer, Announced()).addresses
        return tuple(dict.fromkeys((*self._near.get(peer, ()), *known)))

    def relays_of(self, peer: PeerId) -> tuple[PeerId, ...]:
        return self._known.get(peer, Announced()).relays

    def knows(self, peer: PeerId) -> bool:
        """Return whether any address or relay is known for a peer."""
        return peer in self._near or peer in self._known


@lru_cache(maxsize=limits.PEERS_MAX)
def _rank(address: Address) -> int:
    """Rank an address: IPv6 has no NAT, and a private address is rarely on this network."""
    ip = ipaddress.ip_address(address.host)
    if not ip.is_global:
        return 2
    return 0 if ip.version == 6 else 1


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

    socket: socket.socket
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


class Interface(Struct, frozen=True, order=True):
    """An interface that is up.

    addresses: its IP addresses without scope, IPv4 first.
    networks: what can be reached there without a router, as `192.168.1.0/24`.
    """

    name: str
    addresses: tuple[str, ...]
    networks: tuple[str, ...]

    def reaches(self, host: str) -> bool:
        """Return whether an IP address is in one of its networks."""
        ip = ipaddress.ip_address(host)
        return any(ip in ipaddress.ip_network(network) for network in self.networks)


def source_host(destination: str) -> str:
    """Return this computer's address on the route to a host, or raise OSError. Nothing is sent."""
    with socket.socket(family_of(destination), socket.SOCK_DGRAM) as probe:
        probe.connect((destination, 9))
        return str(probe.getsockname()[0])


def usable_interfaces(listen: str = "") -> tuple[Interface, ...]:
    """Return the interfaces that may have neighbours and that `listen` covers, sorted by name."""
    only = "" if is_wildcard(listen) else str(ipaddress.ip_address(listen))
    stats = psutil.net_if_stats()
    found = []
    for name, addresses in sorted(psutil.net_if_addrs().items()):
        status = stats.get(name)
        if status is None or not status.isup or not _has_neighbours(name, status.flags):
            continue
        assigned = [
            _with_netmask(one.address, one.netmask)
            for one in addresses
            if one.netmask and one.family in IP_FAMILIES
        ]
        good = sorted(
            {entry for entry in assigned if is_peer_host(str(entry.ip)) and only in ("", str(entry.ip))},
            key=_order,
        )
        if good:
            hosts = tuple(str(entry.ip) for entry in good)
            networks = tuple(str(entry.network) for entry in good)
            found.append(Interface(name, hosts, networks))
    return tuple(found[:INTERFACES_MAX])


def _has_neighbours(name: str, flags: str) -> bool:
    """Judge by the name alone if the system reports no flags (Windows)."""
    words = flags.split(",") if flags else ["multicast"]
    return "multicast" in words and not any(flag in words for flag in _NO_NEIGHBOURS) and not is_virtual(name)


def is_virtual(name: str) -> bool:
    """Return whether an interface leads only to containers and virtual machines of this computer."""
    return _VIRTUAL.match(name) is not None


def _with_netmask(address: str, netmask: str) -> _IpInterface:
    """Join an address and its mask; IPv6 masks are written as addresses."""
    ip = ipaddress.ip_address(address.partition("%")[0])
    if ip.version == 6 and ":" in netmask:
        prefix = int(ipaddress.IPv6Address(netmask)).bit_count()
        return ipaddress.IPv6Interface((ip, prefix))
    return ipaddress.ip_interface(f"{ip}/{netmask}")


def _order(entry: _IpInterface) -> tuple[int, bool, int]:
    return entry.version, entry.ip.is_link_local, int(entry.ip)
