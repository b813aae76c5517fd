"""Network checks: port, internet, LAN and VPN locally, and from the daemon, how members see this node."""

import asyncio
import errno
import ipaddress
import re
import socket
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import NamedTuple

import psutil
from msgspec import Struct

from p2ptrain.control.api import Checkup, Finding
from p2ptrain.daemon.doctor import reachability
from p2ptrain.daemon.doctor.findings import failure, ok, warning
from p2ptrain.display.names import with_names
from p2ptrain.home.config import NetworkSettings
from p2ptrain.net import speed_test
from p2ptrain.net.addresses import CARRIER_NAT, INTERNET_HOSTS, IP_FAMILIES, Address, family_of, parse_address
from p2ptrain.net.interfaces import Interface, source_host, usable_interfaces
from p2ptrain.net.reach import large_packets
from p2ptrain.net.reach.dial_back import DialBackResult
from p2ptrain.net.router.portmap import PortState
from p2ptrain.net.transport import Transport
from p2ptrain.protocol.errors import RemoteProtocolError, UnreachableError
from p2ptrain.protocol.types import PeerId, Seconds, short

CONNECT_S: Seconds = 1.0

_LOCAL_V6 = ipaddress.ip_network("fc00::/7")
"""Unique local addresses (RFC 4193)."""

_TUNNEL = re.compile(r"(tun|tap|utun|wg|ppp|ipsec|tailscale|zt|nordlynx|proton|mullvad|wireguard|vpn)", re.I)
"""Common names of VPN interfaces."""

_CONTAINERS = re.compile(r"(docker|podman|virbr|lxcbr|lxdbr|cni|vmnet|vboxnet|br-[0-9a-f]{12}$)")

PEERS_MAX = 3
TRIP_S: Seconds = 2.0
DIAL_BACK_S: Seconds = 4.5
"""A dial-back takes up to 3 s, and the reply may come over a slow connection."""

SPEED_S: Seconds = 15.0
"""A speed test takes 1 or 2 s, and up to 13 s at a round-trip time of 300 ms (measured)."""


class Adapter(Struct, frozen=True):
    """An interface that is up, with its addresses."""

    name: str
    addresses: tuple[str, ...]


def all_adapters() -> tuple[Adapter, ...]:
    """Return the interfaces that are up and have an IP address."""
    stats = psutil.net_if_stats()
    found = []
    for name, addresses in sorted(psutil.net_if_addrs().items()):
        hosts = tuple(one.address.partition("%")[0] for one in addresses if one.family in IP_FAMILIES)
        if name in stats and stats[name].isup and hosts:
            found.append(Adapter(name, hosts))
    return tuple(found)


def outbound_host(family: socket.AddressFamily) -> str:
    """Return the source address for internet traffic, or an empty string if there is no route."""
    try:
        return source_host(INTERNET_HOSTS[6 if family == socket.AF_INET6 else 4])
    except OSError:
        return ""


def is_tunnel(name: str) -> bool:
    return bool(_TUNNEL.match(name))


def port(network: NetworkSettings, saved: int, listens: str) -> Finding:
    """Check that the port is free, or that the daemon responds on it.

    Args:
        network: the settings.
        saved: the swarm's port, used if the settings name none; 0 if none was chosen yet.
        listens: the running daemon's address, or empty if it is not running.
    """
    if listens:
        return _check_listening(parse_address(listens))
    host, number = network.listen, network.port or saved
    try:
        socket.create_server((host, number), family=family_of(host)).close()
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            repair = "close that program, or set another `port` under [network]"
            return failure("port", f"TCP port {number} is in use by another program", repair)
        seen = f"cannot listen on {host or 'any address'} port {number}: {error.strerror}"
        return failure("port", seen, "correct `listen` and `port` under [network]")
    return ok("port", f"TCP port {number} is free" if number else "a free one is chosen for each swarm")


def internet(find: Callable[[socket.AddressFamily], str] = outbound_host) -> Finding:
    """Check for IPv4 and IPv6 routes to the internet."""
    v4, v6 = find(socket.AF_INET), find(socket.AF_INET6)
    if not v4 and not v6:
        return warning(
            "internet", "no route to the internet", "go online, unless you only train on a local network"
        )
    local = bool(v6) and ipaddress.ip_address(v6) in _LOCAL_V6
    kinds = [f"IPv4 as {v4}" if v4 else "no IPv4"]
    kinds += [f"IPv6 {'only in this network, ' if local else ''}as {v6}" if v6 else "no IPv6"]
    return ok("internet", ", ".join(kinds))


def networks(
    config: NetworkSettings,
    usable: Iterable[Interface] | None = None,
    adapters: Iterable[Adapter] | None = None,
    out: str | None = None,
) -> Finding:
    """List the interfaces used for local discovery, and any VPNs and container networks."""
    here = usable_interfaces(config.listen) if usable is None else tuple(usable)
    adapters = all_adapters() if adapters is None else tuple(adapters)
    out = outbound_host(socket.AF_INET) if out is None else out
    tunnels = [one for one in adapters if is_tunnel(one.name)]
    through = next((one.name for one in tunnels if out and out in one.addresses), "")
    containers = [one.name for one in adapters if _CONTAINERS.match(one.name)]
    parts = [f"{one.name} {one.addresses[0]}" for one in here] or ["no local network"]
    if containers:
        parts.append(f"container networks, not searched: {', '.join(containers)}")
    if tunnels and not through:
        parts.append(f"also on a VPN: {', '.join(one.name for one in tunnels)}")
    seen = "; ".join(parts)
    if through:
        repair = "exclude p2ptrain from the VPN (split tunnel), or peers will have to use a relay"
        return warning("networks", f"{seen}; all traffic goes through the VPN {through}", repair)
    return ok("networks", seen)


def carrier(adapters: Iterable[Adapter]) -> str:
    """Return this computer's carrier-grade NAT address, or an empty string."""
    hosts = (host for one in adapters if not is_tunnel(one.name) for host in one.addresses)
    return next((host for host in hosts if ipaddress.ip_address(host) in CARRIER_NAT), "")


def _check_listening(address: Address) -> Finding:
    try:
        socket.create_connection(address, CONNECT_S).close()
    except OSError as error:
        why = error.strerror or error
        seen = f"the daemon listens on TCP port {address.port}, but does not answer there: {why}"
        return failure("port", seen, "allow local connections in the firewall, then restart p2ptrain")
    return ok("port", f"TCP port {address.port}, the daemon answers")


class CheckupContext(NamedTuple):
    """The daemon's input to the peer checks.

    `known` is the number of other members, and `dialable` lists some that claim to accept connections.
    """

    transport: Transport
    known: int
    name: Callable[[PeerId], str]
    router: PortState
    lan: Finding
    evidence: reachability.CloneEvidence
    dialable: Sequence[tuple[PeerId, Address]] = ()


async def examine(here: CheckupContext) -> Checkup:
    """Run the checks that need other members. This takes 7 s, or 17 s if they are distant."""
    transport = here.transport
    near = reachability.subnet_test([network for one in usable_interfaces() for network in one.networks])
    connected = sorted(transport.connected, key=lambda peer: _witness_rank(transport, peer, near))
    trips = await _trips(transport, connected[:PEERS_MAX])
    port = here.router.address.port if here.router.address else transport.port
    seen, speed, packets = await asyncio.gather(
        _dial_back(transport, connected, port), _speed(here, trips), _packets(here)
    )
    host = outbound_host(socket.AF_INET)
    relays = transport.rendezvous.reservations.relays
    results = reachability.classify(seen, near, partial(_host, transport))
    paths = transport.weight_paths()
    names = {short(peer): here.name(peer) for peer in connected}
    rows = [(here.name(peer), with_names(str(paths.get(peer, "")), names.get), trip) for peer, trip in trips]
    return Checkup(
        (
            reachability.clock(seen),
            reachability.copies(here.evidence),
            reachability.peers(rows, len(connected), here.known),
            speed,
            *packets,
            here.lan,
            reachability.outside(results, port, host, here.router, len(relays)),
            reachability.mapping(here.router, results),
            reachability.provider(here.router, carrier(all_adapters()), results),
            reachability.relay([here.name(peer) for peer in relays], results),
        )
    )


async def _packets(here: CheckupContext) -> list[Finding]:
    """Warn if a member accepts a connection that then stalls."""
    tried = here.dialable[:PEERS_MAX]
    stalls = await asyncio.gather(*(here.transport.stalls(address) for _, address in tried))
    silent = [here.name(peer) for (peer, _), is_silent in zip(tried, stalls, strict=True) if is_silent]
    if not silent:
        return []
    seen = f"{silent[0]} accepts a connection and then falls silent; {large_packets.CAUSE}"
    return [warning("packets", seen, large_packets.REMEDY)]


def _witness_rank(transport: Transport, peer: PeerId, near: reachability.IsLocal) -> tuple[bool, bool]:
    """Sort peers that see this node from outside first, then local ones, then relayed ones."""
    host = _host(transport, peer)
    return not host or near(host), not host


def _host(transport: Transport, peer: PeerId) -> str:
    """Return a member's IP address, or an empty string without a direct connection."""
    path = transport.path_to(peer)
    return path.address.host if path and path.address and not path.is_relayed else ""


async def _trips(transport: Transport, peers: Sequence[PeerId]) -> list[tuple[PeerId, Seconds | None]]:
    async def trip(peer: PeerId) -> Seconds | None:
        try:
            async with asyncio.timeout(TRIP_S):
                return await speed_test.round_trip(transport, peer)
        except UnreachableError, RemoteProtocolError, TimeoutError:
            return None

    return list(zip(peers, await asyncio.gather(*map(trip, peers)), strict=True))


async def _dial_back(transport: Transport, peers: Sequence[PeerId], port: int) -> list[DialBackResult]:
    try:
        async with asyncio.timeout(DIAL_BACK_S):
            return await transport.dial_back.ask_some(transport, peers, port)
    except TimeoutError:
        return []


async def _speed(here: CheckupContext, trips: Sequence[tuple[PeerId, Seconds | None]]) -> Finding:
    """Measure the bandwidth to the first peer that replied."""
    answered = [peer for peer, trip in trips if trip is not None]
    if not answered:
        return reachability.speed(None, "", f"not measured: {reachability.NO_MEMBER}")
    name = here.name(answered[0])
    try:
        async with asyncio.timeout(SPEED_S):
            found = await speed_test.measure(here.transport, answered[0], here.transport.bandwidth)
    except UnreachableError, RemoteProtocolError, TimeoutError:
        return reachability.speed(None, name, f"not measured: {name} did not respond in time")
    except ConnectionError:
        return reachability.speed(None, name, "not measured: weight transfers are paused")
    return reachability.speed(found, name, "")
