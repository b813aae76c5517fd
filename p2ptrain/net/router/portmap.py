"""Keeps this node's port open on the home's router, and says in words how that goes."""

import asyncio
import contextlib
import ipaddress
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from functools import partial

from msgspec import Struct

from p2ptrain.net.addresses import Address, is_public
from p2ptrain.net.channel.sockets import Background
from p2ptrain.net.router.gateway import (
    LEASE_S,
    OFFLINE,
    Gateway,
    Grant,
    MappingError,
    MappingProtocol,
    NoAnswerError,
    find_gateway,
)
from p2ptrain.net.router.pcp import NatPmp, Pcp
from p2ptrain.net.router.upnp import Upnp, UpnpPinhole
from p2ptrain.protocol.types import Seconds

RETRY_FIRST_S: Seconds = 15.0
RETRY_S: Seconds = 600.0
"""Backoff for a router that opened nothing: its line may come up, or its owner change a setting (guess)."""

RENEW_MIN_S: Seconds = 60.0
"""However short a lease a router gives."""

PAUSE_S: Seconds = 5.0
"""Between two attempts, whoever wants the second (guess)."""

HEAD_START_S: Seconds = 0.5
"""A better protocol that stays silent for longer gives way to one that answered (measured, 2026-11)."""

CLOSE_S: Seconds = 1.0
"""At the end nobody waits longer for the router; the lease ends by itself."""

CARRIER = ipaddress.ip_network("100.64.0.0/10")
"""Addresses of providers' own routers (RFC 6598)."""

BEHIND_ANOTHER_HINT = (
    "ask the provider for a public address, or let the router in front work as a bridge; "
    "without it others reach this node through members"
)

VIRTUAL_HINT = (
    "this looks like WSL2 or a virtual machine, which the home's router cannot reach: run p2ptrain on "
    "Windows itself, or set `networkingMode=mirrored` in .wslconfig; on a rented server set "
    "`network.address`; without it others reach this node through members"
)

Protocols = Callable[[Gateway], Sequence[MappingProtocol]]


class PortState(Struct, frozen=True):
    """How the router stands to this node.

    address: where the internet reaches this node through the router; None: nowhere.
    words: a sentence for the owner. hint: what the owner can do about it; empty: nothing needs to be done.
    port: that is open outside, also where the router does not name its address; 0: none.
    """

    address: Address | None
    words: str
    hint: str = ""
    port: int = 0

    @property
    def is_open(self) -> bool:
        """Whether the router opened a port."""
        return self.address is not None or self.port != 0


class _Held(Struct, frozen=True):
    """A port that is open now, and until `ends` in loop time."""

    gateway: Gateway
    protocol: MappingProtocol
    grant: Grant
    ends: Seconds

    def state(self, remark: str = "") -> PortState:
        address = self.grant.address
        what = address if address.host else f"port {address.port}"
        words = f"the router {self.gateway.host} opened {what} for this node ({self.protocol.name}){remark}"
        if address.host:
            return PortState(address, words, port=address.port)
        return PortState(None, f"{words}; members will tell its public address", port=address.port)


class _BehindAnotherError(MappingError):
    """The router opened a port, but the internet cannot reach the router."""


class PortMapper:
    """Asks the router for a port, asks again in time, and gives the port back at the end.

    Args:
        listen: the IP address that is listened on; empty: all.
        secret: known to this node alone, and the same after a restart.
        changed: called when `state` has another address than before.
        version: 4: a port on the router's address; 6: a hole in its firewall, for this computer's address.
        find: looks up the gateway, in a thread.
        protocols: the ways to ask a gateway, best first.
    """

    def __init__(
        self,
        listen: str,
        secret: bytes,
        changed: Callable[[], None],
        *,
        version: int = 4,
        find: Callable[[], Gateway | None] | None = None,
        protocols: Protocols | None = None,
    ) -> None:
        self._listen = "" if listen and ipaddress.ip_address(listen).is_unspecified else listen
        self._version = version
        self._changed = changed
        self._find = find or partial(find_gateway, version)
        self._protocols = protocols or partial(_all_protocols, secret)
        self._held: _Held | None = None
        self._asked: tuple[MappingProtocol, int] | None = None
        self._again = asyncio.Event()
        self._background = Background()
        self._port = self._failures = 0
        self.state = PortState(None, "the router was not asked yet")

    def start(self, port: int) -> None:
        """Begin to keep a TCP port open; returns at once."""
        self._port = port
        self._background.start(self._run())

    def look_again(self) -> None:
        """Ask the router now: the network changed, or others cannot reach the port."""
        self._again.set()

    async def close(self) -> None:
        """Give the port back; takes `CLOSE_S` at most."""
        await self._background.cancel()
        if self._asked is not None:
            protocol, outside = self._asked
            self._asked = None
            with contextlib.suppress(MappingError, TimeoutError):
                async with asyncio.timeout(CLOSE_S):
                    await protocol.close(self._port, outside)

    # -- keeping -----------------------------------------------------------------------------------

    async def _run(self) -> None:
        while True:
            self._again.clear()
            self._tell(await self._look())
            await asyncio.sleep(PAUSE_S)
            try:
                async with asyncio.timeout(self._pause() - PAUSE_S):
                    await self._again.wait()
            except TimeoutError:
                continue

    def _pause(self) -> Seconds:
        if self._held is None or self._failures:
            return min(RETRY_FIRST_S * 2.0 ** min(self._failures - 1, 10), RETRY_S)
        return max(min(self._held.grant.lease_s, LEASE_S) / 2, RENEW_MIN_S)

    def _tell(self, state: PortState) -> None:
        before, self.state = self.state, state
        if (before.address, before.port) != (state.address, state.port):
            self._changed()

    async def _look(self) -> PortState:
        """Ask the router, and say what came of it."""
        gateway = await asyncio.to_thread(self._find)
        self._failures += 1  # until a port is opened
        held = self._held
        if held is not None and held.gateway != gateway:
            self._held = self._asked = held = None  # another network: the old router is out of reach
        if gateway is None:
            return PortState(
                None, f"no router for IPv{self._version} was found, so none was asked for a port"
            )
        if reason := self._reason_not_to_ask(gateway):
            return PortState(None, reason)
        return await (self._ask_all(gateway, self._port) if held is None else self._renew(held))

    async def _renew(self, held: _Held) -> PortState:
        """A port stays open until its lease ends, however silent the router is (RFC 6887 11.2.1)."""
        outside = held.grant.address.port
        try:
            return await self._open(held.gateway, held.protocol, outside)
        except MappingError as error:
            is_silent = isinstance(error, NoAnswerError)
        state = await self._ask_all(held.gateway, outside)  # after a restart it listens elsewhere
        if self._held is None and is_silent and asyncio.get_running_loop().time() < held.ends:
            self._held, self._asked = held, (held.protocol, outside)
            return held.state("; it has not answered the renewal yet")
        return state

    def _reason_not_to_ask(self, gateway: Gateway) -> str:
        if self._listen not in ("", gateway.own):
            return f"no port was asked for: `listen` is {self._listen}, away from the router"
        if self._version == 4 and is_public(gateway.own):
            return "no router needs to open a port: this computer has a public address"
        if self._version == 6 and not is_public(gateway.own):
            return "no port was asked for: this computer has no public IPv6 address"
        return ""

    async def _ask_all(self, gateway: Gateway, wanted: int) -> PortState:
        """Try all protocols: the harmless questions together, the best that is answered opens the port."""
        protocols = self._protocols(gateway)
        probes = {asyncio.create_task(one.probe()): one for one in protocols}
        failures, speaks = {}, ""
        try:
            async for probe in _by_merit(probes):
                protocol = probes[probe]
                try:
                    probe.result()
                    speaks = protocol.name
                    return await self._open(gateway, protocol, wanted)
                except _BehindAnotherError as error:
                    words = f"the router {gateway.host} opens ports, but {error}"
                    return PortState(None, words, BEHIND_ANOTHER_HINT)
                except MappingError as error:
                    failures[protocol] = f"{protocol.name}: {error}"
        finally:
            for probe in probes:
                probe.cancel()
            await asyncio.gather(*probes, return_exceptions=True)
        reasons = "; ".join(failures[one] for one in protocols)
        if gateway.is_virtual and not speaks:
            return PortState(None, f"the gateway {gateway.host} opens no port ({reasons})", VIRTUAL_HINT)
        is_offline = OFFLINE in reasons
        hint = "check the router's line to the provider" if is_offline else self._repair(gateway, speaks)
        return PortState(None, f"the router {gateway.host} opens no port ({reasons})", hint)

    def _repair(self, gateway: Gateway, speaks: str) -> str:
        if self._version == 6:
            where = f"let TCP port {self._port} to {gateway.own} through the router's firewall"
        else:
            ways = "switch on UPnP, NAT-PMP or PCP in the router"
            if speaks:
                ways = f"{speaks} is on: allow this computer to open ports in the router's settings"
            where = f"{ways}, or forward TCP port {self._port} to {gateway.own}"
        return f"{where}; without it others reach this node through members"

    async def _open(self, gateway: Gateway, protocol: MappingProtocol, wanted: int) -> PortState:
        """Open or renew, and remember it.

        Raises:
            MappingError: it is not open, or of no use and closed again.
        """
        self._held, self._asked, grant = None, (protocol, wanted), None
        try:
            grant = await protocol.open(self._port, wanted)
            self._asked = protocol, grant.address.port
            _check(grant)
        except NoAnswerError:
            raise  # it may be open all the same, and is closed at the end
        except MappingError:
            if grant is not None:
                with contextlib.suppress(MappingError):
                    await protocol.close(self._port, grant.address.port)
            self._asked = None
            raise
        self._held = _Held(gateway, protocol, grant, asyncio.get_running_loop().time() + grant.lease_s)
        self._failures = 0
        return self._held.state()


def _all_protocols(secret: bytes, gateway: Gateway) -> Sequence[MappingProtocol]:
    if gateway.version == 6:
        return Pcp(gateway, secret), UpnpPinhole(gateway)
    return Pcp(gateway, secret), NatPmp(gateway), Upnp(gateway)


async def _by_merit(probes: Iterable[asyncio.Task[None]]) -> AsyncIterator[asyncio.Task[None]]:
    """Return tasks that are done, in their order; after `HEAD_START_S` as they come."""
    loop, left = asyncio.get_running_loop(), list(probes)
    deadline = loop.time() + HEAD_START_S
    for probe in probes:
        await asyncio.wait([probe], timeout=max(deadline - loop.time(), 0))
        if probe.done():
            left.remove(probe)
            yield probe
    while left:
        await asyncio.wait(left, return_when=asyncio.FIRST_COMPLETED)
        for probe in [one for one in left if one.done()]:
            left.remove(probe)
            yield probe


def _check(grant: Grant) -> None:
    """Refuse what does not lead here from the internet."""
    if not grant.address.port or grant.lease_s < 1:
        raise MappingError("it opened nothing")
    if not grant.address.host:
        return
    ip = ipaddress.ip_address(grant.address.host)
    if ip.is_unspecified:
        raise MappingError(OFFLINE)
    if ip.version == 4 and ip in CARRIER:
        raise _BehindAnotherError(
            f"it has only the address {ip}, which the provider shares among customers (carrier NAT)"
        )
    if not is_public(str(ip)):
        raise _BehindAnotherError(
            f"it has only the private address {ip}: another router is in front (double NAT)"
        )
