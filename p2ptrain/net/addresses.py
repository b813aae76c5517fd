"""Network addresses, and the rules for dialling them."""

import ipaddress
import socket
from collections.abc import Callable
from functools import lru_cache
from typing import NamedTuple

from p2ptrain.protocol import limits

PORT_MIN = 1024
"""Lower ports belong to mail, web and print services, which a peer must not make this node dial."""

WEB_PORTS = (80, 443)
"""Allowed because many networks block all other ports. They only ever receive a TLS handshake."""

_CLOUD_SERVICES = tuple(ipaddress.ip_network(f"169.254.{third}.0/24") for third in (0, 169, 170, 255))
"""Link-local ranges that no PC uses: reserved by RFC 3927, or cloud metadata services."""

CARRIER_NAT = ipaddress.ip_network("100.64.0.0/10")
"""The addresses that a provider shares among its customers (RFC 6598)."""

_NAT64 = ipaddress.IPv6Network("64:ff9b::/96")
"""Where an IPv6-only network maps public IPv4 addresses (RFC 6052 2.1 and 3.1). Python calls it reserved."""

_LOCAL_NAT64 = ipaddress.IPv6Network("64:ff9b:1::/48")
"""The same for a provider's own translators, which may place the IPv4 address anywhere (RFC 8215)."""

INTERNET_HOSTS = {4: "192.0.2.1", 6: "2001:db8::1"}
"""Unassigned addresses (RFC 5737, RFC 3849) by IP version, for looking up the route to the internet."""

VIA = "via:"
"""Prefix of a relay's id in an address list."""

RELAYS_MAX = 4
"""A peer uses two relays, but a contact may list both old and new ones during a change."""

IP_FAMILIES = (socket.AF_INET, socket.AF_INET6)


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
    if ip in _NAT64:
        return is_public(str(ipaddress.IPv4Address(ip.packed[-4:])))
    if ip in _LOCAL_NAT64:
        return True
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
