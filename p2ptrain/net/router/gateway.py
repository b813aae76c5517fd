"""The default gateway: finding it, and the interface that the port mapping protocols share."""

import ipaddress
import platform
import re
import socket
import struct
import subprocess
import sys
from pathlib import Path
from typing import Protocol

import psutil
from msgspec import Struct

from p2ptrain.net.addresses import INTERNET_HOSTS, Address, ip_version
from p2ptrain.net.interfaces import source_host
from p2ptrain.protocol import limits
from p2ptrain.system import portable

ROUTE_BYTES_MAX = 256 * limits.KIB
"""A PC's routing table has ten lines of 100 bytes; a container host's has hundreds (guess)."""

COMMAND_S = 5.0
"""Timeout for `route`, which only prints a table (`-n` avoids DNS lookups)."""

_RTF_GATEWAY = 0x2


LEASE_S = 7200
"""Requested lifetime of a mapping (RFC 6886 3.3)."""

OFFLINE = "the router has no connection to the internet"


class Gateway(Struct, frozen=True):
    """The default gateway.

    host: its IP address; with `%interface` where it is link-local.
    own: this computer's address as seen by the gateway and, with IPv6, by the internet.
    is_virtual: it looks like a virtual machine's host rather than a home router.
    """

    host: str
    own: str
    is_virtual: bool = False

    @property
    def version(self) -> int:
        """The IP version, 4 or 6."""
        return 6 if ":" in self.host else 4


def find_gateway(version: int = 4) -> Gateway | None:
    """Return the default gateway for an IP version, or None if none is found. May block for 5 s."""
    try:
        host = _ask_system(version)
        if not host:
            return None
        own = source_host(host if version == 4 else INTERNET_HOSTS[6])
        masks = (one.netmask for many in psutil.net_if_addrs().values() for one in many if one.address == own)
        return Gateway(host, own, looks_virtual(host, next(masks, None), platform.release()))
    except OSError, ValueError, subprocess.SubprocessError:
        return None


def looks_virtual(host: str, netmask: str | None, kernel: str) -> bool:
    """Return whether a gateway looks like a WSL2 or Hyper-V host: a /20, usually within 172.16/12."""
    is_usual = ipaddress.ip_address(host) in ipaddress.ip_network("172.16.0.0/12")
    return netmask == "255.255.240.0" and (is_usual or "microsoft" in kernel.lower())


def _ask_system(version: int) -> str:
    if sys.platform == "linux":
        # Per thread, because tests put threads in their own network namespaces.
        name = "route" if version == 4 else "ipv6_route"
        with Path(f"/proc/thread-self/net/{name}").open(encoding="ascii") as table:
            text = table.read(ROUTE_BYTES_MAX)
        return read_linux(text) if version == 4 else read_linux6(text)
    if sys.platform == "darwin":
        return read_macos(
            _output_of("route", "-n", "get", "-inet" if version == 4 else "-inet6", "default"), version
        )
    if sys.platform == "win32":
        return read_windows(_output_of("route", "print", f"-{version}"), version)
    return ""


def _output_of(*command: str) -> str:
    done = subprocess.run(
        command,
        capture_output=True,
        timeout=COMMAND_S,
        check=False,
        stdin=subprocess.DEVNULL,
        creationflags=portable.NO_WINDOW,
    )
    return done.stdout[:ROUTE_BYTES_MAX].decode(errors="replace")


def read_linux(table: str) -> str:
    """Return the best default gateway in `/proc/net/route`, or "". Raises ValueError if malformed."""
    found = []
    for line in table.splitlines()[1:]:
        fields = line.split()
        if len(fields) < 8:
            raise ValueError("not a routing table")
        destination, gateway, flags, metric, mask = fields[1], fields[2], fields[3], fields[6], fields[7]
        if int(destination, 16) == int(mask, 16) == 0 and int(flags, 16) & _RTF_GATEWAY:
            found.append((int(metric), socket.inet_ntoa(struct.pack("=I", int(gateway, 16)))))
    return min(found, default=(0, ""))[1]


def read_linux6(table: str) -> str:
    """Like `read_linux`, for `/proc/net/ipv6_route`."""
    found = []
    for line in table.splitlines():
        fields = line.split()
        if len(fields) != 10:
            raise ValueError("not a routing table")
        destination, prefix, _, _, gateway, metric, _, _, flags, interface = fields
        if int(destination, 16) == int(prefix, 16) == 0 and int(flags, 16) & _RTF_GATEWAY:
            host = ipaddress.IPv6Address(bytes.fromhex(gateway))
            scope = f"%{interface}" if host.is_link_local else ""
            found.append((int(metric, 16), f"{host}{scope}"))
    return min(found, default=(0, ""))[1]


def read_macos(text: str, version: int = 4) -> str:
    """Return the gateway from `route -n get default`, or "" if there is none or it is a tunnel."""
    match = re.search(r"^\s*gateway: (\S+)$", text, re.MULTILINE)
    return match[1] if match and ip_version(match[1]) == version else ""


def read_windows(text: str, version: int = 4) -> str:
    """Return the lowest-metric default gateway from `route print` in any language, or "".

    The IPv4 columns are destination, mask, gateway, interface and metric. The IPv6 columns are interface,
    metric, destination and gateway; a long gateway wraps to its own line.
    """
    number = r"([0-9]+)"
    if version == 4:
        line = re.compile(rf"^\s*0\.0\.0\.0\s+0\.0\.0\.0\s+([0-9.]+)\s+[0-9.]+\s+{number}\s*$", re.MULTILINE)
        found = [(int(metric), host) for host, metric in line.findall(text)]
    else:
        line = re.compile(rf"^\s*{number}\s+{number}\s+::/0\s+([0-9a-fA-F:]+)\s*$", re.MULTILINE)
        found = [
            (int(metric), f"{host}%{interface}" if host.lower().startswith("fe80:") else host)
            for interface, metric, host in line.findall(text)
        ]
    return min((one for one in found if ip_version(one[1]) == version), default=(0, ""))[1]


class MappingError(Exception):
    """The router opened no port. The message follows the protocol's name, as in `UPnP: no answer`."""


class RouterTimeoutError(MappingError):
    """The router did not reply. An earlier mapping may still exist."""

    def __init__(self) -> None:
        super().__init__("no answer")


class PortMapping(Struct, frozen=True):
    """A mapped port: the external `address` (its host is empty if unknown) and its lifetime."""

    address: Address
    lease_s: int


class MappingProtocol(Protocol):
    """A port mapping protocol. All methods raise MappingError."""

    name: str

    async def probe(self) -> None:
        """Check that the router supports this protocol, without changing anything."""

    async def open(self, port: int, wanted: int) -> PortMapping:
        """Create or renew a mapping for a local TCP port, preferably on the external port `wanted`."""

    async def close(self, port: int, external: int) -> None:
        """Delete the mapping."""
