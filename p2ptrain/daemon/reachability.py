"""Keeps the addresses that this node advertises up to date."""

import asyncio
import ipaddress
import socket
from collections.abc import Awaitable, Callable, Iterable
from typing import Protocol

import psutil

from p2ptrain.daemon.config import Network, named_address
from p2ptrain.net.addresses import VIA, Address, is_link_local, is_peer_host, is_public, parse_address
from p2ptrain.net.channel.sockets import Background
from p2ptrain.net.lan.interfaces import is_virtual
from p2ptrain.net.router.portmap import PortState
from p2ptrain.net.trust.certificates import Clock, wall_clock
from p2ptrain.protocol import limits
from p2ptrain.protocol.types import PeerId, Seconds, count, peer_text

LOOK_EVERY_S: Seconds = 30.0
"""Polling detects network changes portably; each system has its own notifications (guess)."""

SLEPT_S: Seconds = 60.0
"""If the wall clock gains this much on a wait, the computer has slept (guess)."""

SETTLE_S: Seconds = 1.0
"""Changes are batched, because each one is signed and sent to all members (guess)."""

ASK_AGAIN_S: Seconds = 10.0
"""Retry delay when no member could be asked, as at startup (guess)."""

DOUBT_S: Seconds = 60.0
"""Retry delay after a failed dial-back. A second failure in a row is believed (guess)."""

TRUST_S: Seconds = 1800.0
"""How long a dial-back result stays valid; routers restart at night (guess)."""

OWN_PUBLIC_MAX = 3
"""With IPv6, systems take new public addresses every day and keep the old ones for a while."""

PROVEN_MAX = 1
RELAYS_MAX = 2
"""Together with the mapped addresses, these leave room for at least one LAN address."""

Prove = Callable[[int], Awaitable[tuple[str, ...] | None]]
"""Asks members to dial a port. Returns the addresses that worked, or None if no member could be asked."""


def own_addresses(listen: str, port: int) -> tuple[str, ...]:
    """Return this computer's addresses, IPv4 first. An empty or unspecified `listen` means all of them.

    Container bridges, whose addresses are the same on every computer, and then loopback are last resorts.
    """
    if listen and not ipaddress.ip_address(listen).is_unspecified:
        return (str(Address(listen, port)),)
    names = [name for name, status in sorted(psutil.net_if_stats().items()) if status.isup]
    real = _hosts([name for name in names if not is_virtual(name)])
    hosts = real or _hosts(names) or ["127.0.0.1"]
    return tuple(str(Address(host, port)) for host in hosts[: limits.ADDRESSES_MAX])


def given_addresses(config: Network, port: int) -> tuple[str, ...]:
    """Return the configured address, if any, followed by this computer's own."""
    named = named_address(config.address, port) if config.address else None
    own = own_addresses(config.listen, port)
    return tuple(dict.fromkeys([*([str(named)] if named else []), *own]))[: limits.ADDRESSES_MAX]


def _hosts(names: list[str]) -> list[str]:
    """Return the usable addresses of some interfaces, IPv4 first, link-local ones last."""
    known = psutil.net_if_addrs()
    found = [
        address.address
        for family in (socket.AF_INET, socket.AF_INET6)
        for name in names
        for address in known.get(name, ())
        if address.family == family and is_peer_host(address.address.partition("%")[0])
    ]
    return sorted(dict.fromkeys(found), key=is_link_local)


def is_only_here(addresses: tuple[str, ...]) -> bool:
    return all(address.startswith(("127.", "[::1]")) for address in addresses)


class Mapper(Protocol):
    """Keeps a port open on the router, see `net/router/portmap.py`."""

    state: PortState

    def start(self, port: int) -> None: ...

    def look_again(self) -> None: ...

    async def close(self) -> None: ...


class Reachability:
    """Combines local addresses, port mappings, dial-backs and relays into the addresses to advertise.

    Args:
        own: returns this computer's addresses as `host:port`.
        changed: called with up to `limits.ADDRESSES_MAX` addresses whenever they change.
        moved: called after an address change, sleep or a network outage.
        mappers: build port mappers from a change callback; empty if port mapping is off.
        clock: the wall clock, which keeps running during sleep.
    """

    def __init__(
        self,
        own: Callable[[], tuple[str, ...]],
        changed: Callable[[tuple[str, ...]], None],
        prove: Prove,
        *,
        moved: Callable[[], None] = lambda: None,
        mappers: Iterable[Callable[[Callable[[], None]], Mapper]] = (),
        clock: Clock = wall_clock,
    ) -> None:
        self._own = own
        self._changed = changed
        self._prove = prove
        self._moved = moved
        self._clock = clock
        self._checked_at = float("inf"), float("inf")
        self._is_offline = False
        self._mappers = [build(self._check_soon) for build in mappers]
        self._local = own()
        self._mapped: tuple[Address, ...] = ()
        self._proven: tuple[str, ...] = ()
        self._asked = self._was_reached = False
        self._relays: tuple[PeerId, ...] = ()
        self._port = 0
        self._soon = asyncio.Event()
        self._reverify = asyncio.Event()
        self._background = Background()
        self.addresses = self._ordered()

    @property
    def is_reachable(self) -> bool:
        """Whether a member recently reached this node over the internet."""
        return bool(self._proven)

    @property
    def router(self) -> PortState:
        """The port mapping's state, preferring the IP version that succeeded."""
        states = [mapper.state for mapper in self._mappers]
        opened = (state for state in states if state.is_open)
        disabled = PortState(None, "the router was not asked: `map_port = false` under [network]")
        return next(opened, states[0] if states else disabled)

    @property
    def summary(self) -> str:
        """A description of how peers reach this node."""
        if self._proven:
            return f"members reach this node at {self._proven[0]}"
        if not self._asked:
            return "not yet known whether members can reach this node over the internet"
        route = (
            f"through {count(len(self._relays), 'relay')}" if self._relays else "when this node dials them"
        )
        return f"members cannot reach this node over the internet, only {route}"

    # -- lifecycle -----------------------------------------------------------------------------------

    def start(self, port: int) -> None:
        self._port = port
        for mapper in self._mappers:
            mapper.start(port)
        self._background.start(self._watch())
        self._background.start(self._verify_periodically())

    async def close(self) -> None:
        """Stop, and release the port mappings."""
        await self._background.cancel()
        await asyncio.gather(*(mapper.close() for mapper in self._mappers))

    def set_relays(self, relays: tuple[PeerId, ...]) -> None:
        """Set the relays through which this node can be reached."""
        self._relays = relays
        self._check_soon()

    def verify_soon(self) -> None:
        """Request a dial-back soon, because a member has connected or failed to reach this node."""
        self._reverify.set()

    # -- address changes -----------------------------------------------------------------------------

    def _check_soon(self) -> None:
        self._soon.set()

    def _ask_router(self) -> None:
        for mapper in self._mappers:
            mapper.look_again()

    async def _watch(self) -> None:
        while True:
            self._look()
            await _wait(LOOK_EVERY_S, self._soon)

    def _look(self) -> None:
        local, slept = self._own(), self._has_slept()
        if is_only_here(local) and not is_only_here(self._local):
            self._is_offline = True  # no peer can be notified
            return
        has_moved = local != self._local
        states = (one.state for one in self._mappers)
        mapped = tuple(state.address or Address("", state.port) for state in states if state.is_open)
        if has_moved:
            self._local, self._proven, self._was_reached = local, (), False
        if has_moved or slept or self._is_offline:
            self._is_offline = False
            self._ask_router()
            self._moved()
            self._reverify.set()
        if mapped != self._mapped:
            self._mapped = mapped
            self._reverify.set()
        addresses = self._ordered()
        if addresses != self.addresses:
            self.addresses = addresses
            self._changed(addresses)

    def _has_slept(self) -> bool:
        """Return whether the computer slept since the last check, which loses mappings and connections."""
        before = self._checked_at
        self._checked_at = self._clock().timestamp(), asyncio.get_running_loop().time()
        passed, ticked = self._checked_at[0] - before[0], self._checked_at[1] - before[1]
        # On Windows the loop's clock keeps running during sleep, so the check appears late instead.
        return passed - min(max(ticked, 0.0), LOOK_EVERY_S) > SLEPT_S

    def _ordered(self) -> tuple[str, ...]:
        """Return public addresses first, then mapped ones, LAN addresses and relays."""
        public = [address for address in self._local if is_public_address(address)]
        lan = [address for address in self._local if address not in public]
        mapped = [str(address) for address in self._mapped if address.host]
        relays = [f"{VIA}{peer_text(peer)}" for peer in self._relays[:RELAYS_MAX]]
        direct = dict.fromkeys((*public[:OWN_PUBLIC_MAX], *self._proven, *mapped, *lan))
        return (*list(direct)[: limits.ADDRESSES_MAX - len(relays)], *relays)

    # -- dial-backs ----------------------------------------------------------------------------------

    async def _verify_periodically(self) -> None:
        while True:
            await _wait(await self._ask_members(), self._reverify)

    async def _ask_members(self) -> Seconds:
        """Ask members to dial this node, and return how long the result is valid."""
        local, mapped = self._local, self._mapped
        found = await self._prove(mapped[0].port if mapped else self._port)
        if found is None or (local, mapped) != (self._local, self._mapped):
            return ASK_AGAIN_S
        self._asked = True
        proven = tuple(filter(is_public_address, found))[:PROVEN_MAX]
        if proven or not self._was_reached:
            self._proven = proven
        self._was_reached = bool(proven)
        self._check_soon()
        if proven:
            return TRUST_S
        if mapped:
            self._ask_router()  # routers lose mappings
        return DOUBT_S if self._proven else TRUST_S


async def _wait(pause_s: Seconds, early: asyncio.Event) -> None:
    """Wait for the timeout, or until shortly after the event is set."""
    try:
        async with asyncio.timeout(pause_s):
            await early.wait()
    except TimeoutError:
        return
    await asyncio.sleep(SETTLE_S)
    early.clear()


def is_public_address(address: str) -> bool:
    try:
        return is_public(parse_address(address).host)
    except ValueError:
        return False
