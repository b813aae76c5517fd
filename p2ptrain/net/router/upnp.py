"""UPnP Internet Gateway Device 1 and 2, the port mapping protocol of most home routers.

An SSDP search finds the router's description, which lists the URLs that accept commands. Decision 0011
compares this client with `async-upnp-client`.
"""

import asyncio
import contextlib
import re
import secrets
from collections.abc import AsyncIterator
from typing import ClassVar
from urllib.parse import urljoin

from msgspec import Struct

from p2ptrain.net.addresses import Address, is_public, plain_host
from p2ptrain.net.router import upnp_transport
from p2ptrain.net.router.gateway import (
    LEASE_S,
    OFFLINE,
    Gateway,
    MappingError,
    PortMapping,
    RouterTimeoutError,
)
from p2ptrain.net.router.upnp_transport import Element, read_xml
from p2ptrain.protocol.types import Seconds

REPLY_S: Seconds = 30.0
"""What the UPnP Device Architecture allows; some routers rewrite their firewall before they answer."""

LOOKUP_S: Seconds = 5.0
"""Timeout for optional queries (guess)."""

SERVICES_MAX = 8
"""A DSL router has one for each virtual circuit: internet, telephone, TV (guess)."""

PORT_TRIES = 4
"""Routers report a taken port with many codes (501, 606, 718, 729), so any refusal tries another port."""

CONFLICT = 718
TAKEN = (CONFLICT, 729)
MEANINGS = {606: "not allowed for this computer", 728: "its table is full"} | dict.fromkeys(
    TAKEN, "the port is taken"
)

_ENVELOPE = (
    '<?xml version="1.0"?><s:Envelope xmlns:s="http://schemas.xmlsoap.org/soap/envelope/" '
    's:encodingStyle="http://schemas.xmlsoap.org/soap/encoding/"><s:Body>'
    '<u:{action} xmlns:u="{service}">{arguments}</u:{action}></s:Body></s:Envelope>'
)


class UpnpService(Struct, frozen=True):
    """A service type and its control URL."""

    kind: str
    url: str


class UpnpError(MappingError):
    """The router refused with a UPnP error code, or 0 if it gave none."""

    def __init__(self, code: int) -> None:
        super().__init__(f"error {code}, {MEANINGS[code]}" if code in MEANINGS else f"error {code}")
        self.code = code


class _ControlPoint:
    """Finds a router's services that match `kinds` and invokes their actions."""

    name = "UPnP"
    kinds: ClassVar[re.Pattern[str]]

    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway
        self._service = UpnpService("", "")

    async def probe(self) -> None:
        """Find the service to use, in the first description that has one."""
        failure: MappingError = RouterTimeoutError()
        async with (
            _bounded(3 * REPLY_S),
            contextlib.aclosing(upnp_transport.locations(self._gateway)) as found,
        ):
            async for location in found:
                try:
                    self._service = await self._choose(await self._services(location))
                    return
                except MappingError as error:
                    failure = error
        raise failure

    async def _choose(self, services: list[UpnpService]) -> UpnpService:
        return services[0]

    async def _services(self, location: str) -> list[UpnpService]:
        """Return the matching services (at least one), newest version first."""
        async with _bounded():
            status, body = await upnp_transport.request(self._gateway, "GET", location, {}, b"")
            if status != 200:
                raise MappingError(f"its description returned status {status}")
            top = read_xml(body)
            base = top.first("URLBase") or location
            services = [
                UpnpService(one.first("serviceType"), urljoin(base, one.first("controlURL")))
                for one in top.all("service")
                if self.kinds.fullmatch(one.first("serviceType"))
            ]
        if not services:
            raise MappingError("the router offers no port mapping")
        return sorted(services, key=lambda one: one.kind[-1], reverse=True)[:SERVICES_MAX]

    async def _invoke(self, service: UpnpService, action: str, **arguments: object) -> Element:
        """Invoke an action. The arguments come from this module and need no escaping."""
        inside = "".join(f"<{name}>{value}</{name}>" for name, value in arguments.items())
        text = _ENVELOPE.format(action=action, service=service.kind, arguments=inside)
        headers = {"Content-Type": 'text/xml; charset="utf-8"', "SOAPAction": f'"{service.kind}#{action}"'}
        async with _bounded():
            reply = await upnp_transport.request(self._gateway, "POST", service.url, headers, text.encode())
            return read_reply(*reply)

    async def _look_up(self, service: UpnpService, action: str, **arguments: object) -> Element:
        """Invoke an optional query. Return an empty element if it fails."""
        with contextlib.suppress(MappingError):
            async with _bounded(LOOKUP_S):
                return await self._invoke(service, action, **arguments)
        return Element("", "", [])


class Upnp(_ControlPoint):
    """The `MappingProtocol` for a port on the router's IPv4 address."""

    kinds = re.compile(r"urn:(schemas-upnp|dslforum)-org:service:WAN(IP|PPP)Connection:[12]", re.I | re.A)
    _opened = 0

    async def open(self, port: int, wanted: int) -> PortMapping:
        """Create or renew the mapping, on a random external port if `wanted` is refused."""
        host = await self._external_address(self._service)
        refusals = []
        for _ in range(PORT_TRIES):
            try:
                await self._add_or_replace(port, wanted)
            except UpnpError as error:
                refusals.append(error)
                wanted = 49152 + secrets.randbelow(16384)
            else:
                self._opened = wanted
                return PortMapping(Address(host, wanted), LEASE_S)
        raise refusals[0]

    async def close(self, port: int, external: int) -> None:
        await self._invoke(self._service, "DeletePortMapping", **_entry(external))

    async def _choose(self, services: list[UpnpService]) -> UpnpService:
        """Return a connected service, preferably one with a public address."""
        hosts, failures = {}, []
        for service in services:
            try:
                host = hosts[service] = await self._external_address(service)
            except MappingError as error:
                failures.append(error)
                continue
            if host and is_public(host):
                return service
        if not hosts:
            raise failures[0]
        return min(hosts, key=lambda one: bool(hosts[one]))  # an unknown address may be public

    async def _external_address(self, service: UpnpService) -> str:
        """Return the external address, or "" if the router reports none but is not known to be offline."""
        with contextlib.suppress(UpnpError, ValueError):
            reply = await self._invoke(service, "GetExternalIPAddress")
            host = plain_host(reply.first("NewExternalIPAddress"))
            if not host.startswith("0."):
                return host
        status = (await self._look_up(service, "GetStatusInfo")).first("NewConnectionStatus")
        if status.lower() not in ("", "connected", "up"):
            raise MappingError(OFFLINE)
        return ""

    async def _add_or_replace(self, port: int, external: int) -> None:
        """Add a mapping. Some routers treat a renewal as a conflict (lontivero/Open.NAT#14)."""
        try:
            await self._add(port, external)
        except UpnpError as error:
            may_be_ours = error.code == CONFLICT or external == self._opened
            if not may_be_ours or not await self._is_ours(port, external):
                raise
            await self.close(port, external)
            await self._add(port, external)

    async def _is_ours(self, port: int, external: int) -> bool:
        entry = await self._look_up(self._service, "GetSpecificPortMappingEntry", **_entry(external))
        owner = entry.first("NewInternalClient"), entry.first("NewInternalPort")
        return owner == (self._gateway.own, str(port)) if owner[0] else external == self._opened

    async def _add(self, port: int, external: int) -> None:
        arguments = _entry(external) | {
            "NewInternalPort": port,
            "NewInternalClient": self._gateway.own,
            "NewEnabled": 1,
            "NewPortMappingDescription": "p2ptrain",
        }
        try:
            await self._invoke(self._service, "AddPortMapping", **arguments, NewLeaseDuration=LEASE_S)
        except UpnpError as error:
            if error.code in TAKEN:
                raise
            # A router without leases should send 725; some send 402 (tailscale/tailscale#15223) or no code.
            await self._invoke(self._service, "AddPortMapping", **arguments, NewLeaseDuration=0)


class UpnpPinhole(_ControlPoint):
    """The `MappingProtocol` for a pinhole in the router's IPv6 firewall."""

    kinds = re.compile("urn:schemas-upnp-org:service:WANIPv6FirewallControl:1")
    _pinhole: int | None = None

    async def open(self, port: int, wanted: int) -> PortMapping:
        grant = PortMapping(Address(self._gateway.own, port), LEASE_S)
        if self._pinhole is not None:
            with contextlib.suppress(UpnpError):  # the router forgot it
                await self._invoke(
                    self._service, "UpdatePinhole", UniqueID=self._pinhole, NewLeaseTime=LEASE_S
                )
                return grant
        reply = await self._invoke(
            self._service,
            "AddPinhole",
            RemoteHost="",
            RemotePort=0,
            InternalClient=self._gateway.own,
            InternalPort=port,
            Protocol=6,  # TCP
            LeaseTime=LEASE_S,
        )
        self._pinhole = _number(reply.first("UniqueID"))
        return grant

    async def close(self, port: int, external: int) -> None:
        if self._pinhole is not None:
            await self._invoke(self._service, "DeletePinhole", UniqueID=self._pinhole)


def _entry(external: int) -> dict[str, object]:
    return {"NewRemoteHost": "", "NewExternalPort": external, "NewProtocol": "TCP"}


def _number(text: str) -> int | None:
    return int(text) if re.fullmatch("[0-9]{1,5}", text) else None


@contextlib.asynccontextmanager
async def _bounded(seconds: Seconds | None = None) -> AsyncIterator[None]:
    """Apply a timeout, by default `REPLY_S`, and convert failures to MappingError."""
    try:
        async with asyncio.timeout(seconds or REPLY_S):
            yield
    except OSError:  # includes TimeoutError
        raise RouterTimeoutError from None
    except ValueError as error:
        raise MappingError(f"invalid reply: {str(error)[:100]}") from None


def read_reply(status: int, body: bytes) -> Element:
    """Parse the reply to an action. Routers send faults with any status, with or without XML.

    Raises:
        MappingError: the router refused.
        ValueError: the reply is malformed.
    """
    if fault := re.search(rb"errorCode>\s*([0-9]*)", body):
        raise UpnpError(_number(fault[1].decode()) or 0)
    if status != 200:
        raise UpnpError(0) if status == 500 else MappingError(f"it answers with status {status}")
    return read_xml(body.strip() or b"<empty/>")
