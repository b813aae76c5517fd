"""How peers reach this node: its advertised addresses, port mappings, dial-backs and relays."""

import asyncio
import hashlib
from collections.abc import Awaitable, Callable, Iterable
from functools import partial

import psutil

from p2ptrain.daemon.doctor.reachability import CLOCK_WRONG_S
from p2ptrain.daemon.peers.contacts import ContactRegistry
from p2ptrain.home.config import NetworkSettings, named_address
from p2ptrain.net.addresses import (
    IP_FAMILIES,
    VIA,
    Address,
    address_or_none,
    is_link_local,
    is_peer_host,
    is_public,
    is_wildcard,
)
from p2ptrain.net.event_loop import Background, loop_time, wait_for_event
from p2ptrain.net.interfaces import is_virtual, likeliest_first
from p2ptrain.net.reach.dial_back import DialBackOutcome, proven
from p2ptrain.net.router.portmap import PortMapper, PortState
from p2ptrain.net.transport import Transport
from p2ptrain.net.trust.certificates import Clock, wall_clock
from p2ptrain.net.trust.identity import Identity
from p2ptrain.protocol import limits
from p2ptrain.protocol.messages import Contact
from p2ptrain.protocol.types import PeerId, Seconds, peer_text, plural

POLL_EVERY_S: Seconds = 30.0
"""Polling detects network changes portably; each system has its own notifications (guess)."""

SLEPT_S: Seconds = 60.0
"""If the wall clock gains this much on a wait, the computer has slept (guess)."""

SETTLE_S: Seconds = 1.0
"""Changes are batched, because each one is signed and sent to all members (guess)."""

ASK_AGAIN_S: Seconds = 10.0
"""Retry delay when no member could be asked, as at startup (guess)."""

RECHECK_S: Seconds = 60.0
"""Retry delay after a failed dial-back. A second failure in a row is believed (guess)."""

RESULT_VALID_S: Seconds = 1800.0
"""How long a dial-back result stays valid; routers restart at night (guess)."""

OWN_PUBLIC_MAX = 3
"""With IPv6, systems take new public addresses every day and keep the old ones for a while."""

PROVEN_MAX = 1
RELAYS_MAX = 2
"""Together with the mapped addresses, these leave room for at least one LAN address."""

Prove = Callable[[int], Awaitable[tuple[str, ...] | None]]
"""Asks members to dial a port. Returns the addresses that worked, or None if no member could be asked."""

SECRET_DOMAIN = b"p2ptrain-port-mapping-v1\0"

RELAY_CANDIDATES_MAX = 8
"""Members considered as relays at a time; two are needed (guess)."""


def own_addresses(listen: str, port: int) -> tuple[str, ...]:
    """Return this computer's addresses, IPv4 first. An empty or unspecified `listen` means all of them.

    Container bridges, whose addresses are the same on every computer, and then loopback are last resorts.
    """
    if not is_wildcard(listen):
        return (str(Address(listen, port)),)
    names = likeliest_first(name for name, status in psutil.net_if_stats().items() if status.isup)
    real = _hosts([name for name in names if not is_virtual(name)])
    hosts = real or _hosts(names) or ["127.0.0.1"]
    return tuple(str(Address(host, port)) for host in hosts[: limits.ADDRESSES_MAX])


def given_addresses(config: NetworkSettings, port: int) -> tuple[str, ...]:
    """Return the configured address, if any, followed by this computer's own."""
    named = named_address(config.address, port) if config.address else None
    own = own_addresses(config.listen, port)
    return tuple(dict.fromkeys([*([str(named)] if named else []), *own]))[: limits.ADDRESSES_MAX]


def _hosts(names: list[str]) -> list[str]:
    """Return the usable addresses of some interfaces, IPv4 first, link-local ones last."""
    known = psutil.net_if_addrs()
    found = [
        address.address
        for family in IP_FAMILIES
        for name in names
        for address in known.get(name, ())
        if address.family == family and is_peer_host(address.address.partition("%")[0])
    ]
    return sorted(dict.fromkeys(found), key=is_link_local)


def is_only_here(addresses: tuple[str, ...]) -> bool:
    """Return whether all addresses are loopback addresses."""
    return all(address.startswith(("127.", "[::1]")) for address in addresses)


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
        mappers: Iterable[Callable[[Callable[[], None]], PortMapper]] = (),
        clock: Clock = wall_clock,
    ) -> None:
        self._own = own
        self._changed = changed
        self._prove = prove
        self._moved = moved
        self._clock = clock
        self._checked_at = float("inf"), float("inf")
        self._is_offline = False
        self._soon = asyncio.Event()
        self._mappers = [build(self._soon.set) for build in mappers]
        self._local = own()
        self._mapped: tuple[Address, ...] = ()
        self._proven: tuple[str, ...] = ()
        self._asked = self._was_reached = False
        self._relays: tuple[PeerId, ...] = ()
        self._port = 0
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
            f"through {plural(len(self._relays), 'relay')}" if self._relays else "when this node dials them"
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
        self._soon.set()

    def verify_soon(self) -> None:
        """Request a dial-back soon, because a member has connected or failed to reach this node."""
        self._reverify.set()

    # -- address changes -----------------------------------------------------------------------------

    def _ask_router(self) -> None:
        for mapper in self._mappers:
            mapper.check_now()

    async def _watch(self) -> None:
        while True:
            self._check_addresses()
            await _wait(POLL_EVERY_S, self._soon)

    def _check_addresses(self) -> None:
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
        self._checked_at = self._clock().timestamp(), loop_time()
        passed, ticked = self._checked_at[0] - before[0], self._checked_at[1] - before[1]
        # On Windows the loop's clock keeps running during sleep, so the check appears late instead.
        return passed - min(max(ticked, 0.0), POLL_EVERY_S) > SLEPT_S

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
        self._soon.set()
        if proven:
            return RESULT_VALID_S
        if mapped:
            self._ask_router()  # routers lose mappings
        return RECHECK_S if self._proven else RESULT_VALID_S


async def _wait(pause_s: Seconds, early: asyncio.Event) -> None:
    """Wait for the timeout, or until shortly after the event is set."""
    if await wait_for_event(early, pause_s):
        await asyncio.sleep(SETTLE_S)
        early.clear()


def is_public_address(text: str) -> bool:
    return (address := address_or_none(text)) is not None and is_public(address.host)


class NatTraversal:
    """Connects `Reachability` to the transport and the router, and chooses relays when they are needed.

    It calls `changed` with the addresses to advertise whenever they change.

    Attributes:
        clock_offsets_s: how far the clocks of the members that last dialled back were ahead of this one.
    """

    def __init__(
        self,
        config: NetworkSettings,
        identity: Identity,
        port: int,
        transport: Transport,
        contacts: ContactRegistry,
        changed: Callable[[tuple[str, ...]], None],
    ) -> None:
        self._port = port
        self._transport = transport
        self._contacts = contacts
        self._is_loopback = config.is_loopback
        self._is_unverified = True
        self.clock_offsets_s: list[Seconds] = []
        secret = hashlib.sha256(identity.sign(SECRET_DOMAIN)).digest()
        asks_router = config.map_port and not self._is_loopback
        self.reachability = Reachability(
            partial(given_addresses, config, port),
            changed,
            self._prove,
            moved=transport.address_changed,
            mappers=[
                partial(PortMapper, config.listen, secret, version=version)
                for version in (4, 6)
                if asks_router
            ],
        )
        rendezvous = transport.rendezvous
        rendezvous.changed = self._on_relays
        rendezvous.own = self._dialable
        rendezvous.candidates = self._relays

    @property
    def summary(self) -> str:
        """A description of how peers reach this node."""
        if self._is_loopback:
            return "only this computer reaches this node: `listen` under [network]"
        return self.reachability.summary

    @property
    def router(self) -> str:
        """A description of the port mapping."""
        return "" if self._is_loopback else self.reachability.router.words

    def start(self) -> None:
        if not self._is_loopback:
            self.reachability.start(self._port)

    def on_connect(self) -> None:
        """Handle a new peer, which may offer a dial-back or a relay.

        A node that was alone may have been offline, and may now have another public address.
        """
        self._transport.rendezvous.reservations.check_now()
        if self._is_unverified or len(self._transport.connected) == 1:
            self.reachability.verify_soon()

    async def close(self) -> None:
        await self.reachability.close()

    def dialable_members(self) -> list[tuple[PeerId, Address]]:
        """Return some members that accept connections from the internet, each with an address."""
        found = []
        for peer in self._relay_candidates():
            contact = self._contacts.of(peer)
            public = filter(is_public_address, contact.addresses if contact else ())
            if address := self._transport.client.where(peer) or address_or_none(next(public, "")):
                found.append((peer, address))
        return found

    def _on_relays(self, relays: tuple[PeerId, ...]) -> None:
        """Advertise servers first. Callers take the first relay, and a home's uplink is slow."""

        def trains(relay: PeerId) -> bool:
            return (contact := self._contacts.of(relay)) is None or contact.trains

        self.reachability.set_relays(tuple(sorted(relays, key=trains)))

    def _dialable(self) -> list[str]:
        """Return the addresses at which a peer can dial this node directly.

        A newcomer calls its peers before the first dial-back has ended, so until then it assumes the best.
        """
        if not (self.reachability.is_reachable or self._is_unverified):
            return []
        return [text for text in self.reachability.addresses if is_public_address(text)]

    def _relays(self) -> list[PeerId]:
        """Return relay candidates, or none if this node is, or may soon prove to be, directly reachable."""
        addresses = self.reachability.addresses
        if self._is_loopback or (self._is_unverified and any(map(is_public_address, addresses))):
            return []
        if not self.reachability.is_reachable:
            return self._relay_candidates()
        # Peers without IPv6 can reach neither an IPv6-only node nor an IPv6-only relay.
        return [] if _has_ipv4(addresses) else list(filter(self._serves_ipv4, self._relay_candidates()))

    def _relay_candidates(self) -> list[PeerId]:
        """Return directly reachable members, preferring connected ones and then servers."""
        connected = dict.fromkeys(self._transport.connected)
        found = dict(self._contacts.some(_accepts_connections, RELAY_CANDIDATES_MAX))
        found |= {
            peer: one for peer in connected if (one := self._contacts.of(peer)) and _accepts_connections(one)
        }
        ranked = sorted(found, key=lambda peer: (peer not in connected, found[peer].trains))
        return ranked[:RELAY_CANDIDATES_MAX]

    def _serves_ipv4(self, relay: PeerId) -> bool:
        contact = self._contacts.of(relay)
        return contact is not None and (not contact.trains or _has_ipv4(contact.addresses))

    async def _prove(self, port: int) -> tuple[str, ...] | None:
        """Ask two members to dial back. Relay candidates come first: a LAN peer sees another address."""
        peers = dict.fromkeys([*self._relay_candidates(), *self._transport.connected])
        results = await self._transport.dial_back.ask_some(self._transport, peers, port)
        replies = [one for one in results if one.outcome is not DialBackOutcome.NO_ANSWER]
        self._is_unverified = not replies
        self.clock_offsets_s = [one.offset_s for one in replies if one.offset_s is not None]
        if min(map(abs, self.clock_offsets_s), default=0.0) > CLOCK_WRONG_S:
            # The other side does not say when it has corrected its clock.
            asyncio.get_running_loop().call_later(RECHECK_S, self.reachability.verify_soon)
        if not replies:
            return None
        found = tuple(str(address) for address in proven(replies) if is_public(address.host))
        became_reachable = bool(found) and not self.reachability.is_reachable
        asyncio.get_running_loop().call_soon(self._update_relays, became_reachable)
        return found

    def _update_relays(self, became_reachable: bool) -> None:
        self._transport.rendezvous.reservations.check_now()
        if became_reachable:
            self._transport.address_changed()


def _accepts_connections(contact: Contact) -> bool:
    """Return whether a member claims to be dialable. A server may be on a private network."""
    if any(text.startswith(VIA) for text in contact.addresses):
        return False
    return not contact.trains or any(map(is_public_address, contact.addresses))


def _has_ipv4(addresses: Iterable[str]) -> bool:
    return any(is_public_address(text) and not text.startswith("[") for text in addresses)
