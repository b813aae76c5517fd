"""Finds the swarm's servers again after one has moved, or was set up anew with another identity.

A server cannot dial members behind NAT, so they have to look for it. They look up the name that the founder
signed, and connect to whichever member answers there. TLS proves that it belongs to the swarm.
"""

import asyncio
from collections.abc import Callable
from typing import NamedTuple
from urllib.parse import urlsplit

from p2ptrain.control.api import Finding
from p2ptrain.daemon.doctor.findings import warning
from p2ptrain.daemon.peers.clock import blames_a_date
from p2ptrain.daemon.peers.contacts import ContactRegistry
from p2ptrain.daemon.peers.membership import MembershipManager
from p2ptrain.net.addresses import Address, address_or_none, parse_address
from p2ptrain.net.admission.invite import EntryPoint
from p2ptrain.net.admission.invite_link import valid_pages
from p2ptrain.net.admission.join import resolve_entry
from p2ptrain.net.event_loop import loop_time
from p2ptrain.net.reach import large_packets
from p2ptrain.net.transport import Transport
from p2ptrain.net.trust.certificates import wall_clock
from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import UnreachableError
from p2ptrain.protocol.rate_limit import backoff
from p2ptrain.protocol.types import PeerId, Seconds, clean

FIRST_S, RETRY_MAX_S = 4.0, 60.0
"""The first wait lets the saved address be tried. A search costs a name lookup and a handshake."""

CHECK_EVERY_S: Seconds = 15.0

WARN_AFTER_S: Seconds = 25.0
"""A server that restarts is back sooner (guess)."""

UNSIGNED_MAX = 4
"""Members that do not train, and that the founder has not named, whose last addresses are searched."""

REMEDY = "check this computer's connection, then ask the founder; if it has moved, `p2ptrain join` a new link"
REFUSES = "it answers, but does not accept this computer"


class Place(NamedTuple):
    host: str
    port: int


class ServerSearch:
    """Keeps this node connected to the servers.

    Args:
        members: returns how many members the swarm has.
    """

    def __init__(
        self,
        manager: MembershipManager,
        contacts: ContactRegistry,
        transport: Transport,
        here: PeerId,
        members: Callable[[], int],
    ) -> None:
        self._manager = manager
        self._contacts = contacts
        self._transport = transport
        self._here = here
        self._members = members
        self._answered: dict[Place, PeerId] = {}
        self._failures: dict[Place, str] = {}
        self._lost: tuple[Place, Seconds] | None = None

    async def run(self) -> None:
        retries = 0
        await asyncio.sleep(FIRST_S)
        while True:
            places = self._places() if self._needs_servers() else {}
            missing = [place for place, peer in places.items() if not self._is_found(place, peer)]
            self._note_loss(places)
            await asyncio.gather(*map(self._search, missing))
            await asyncio.sleep(backoff(retries, FIRST_S, RETRY_MAX_S) if missing else CHECK_EVERY_S)
            retries = retries + 1 if missing else 0

    @property
    def trouble(self) -> Finding | None:
        """Why no server has been connected for a while, and what to do about it."""
        if self._lost is None or self._has_server() or self._manager.removal:
            return None
        place, since = self._lost
        if loop_time() - since < WARN_AFTER_S:
            return None
        refused = self._transport.other_protocols.current()
        if place not in self._failures and self._answered.get(place) in refused:
            return None  # another warning says who must update
        cause = self._failures.get(place, REFUSES)
        seen = f"the server {clean(place.host)} cannot be reached, so it gets no work from here: {cause}"
        if cause == REFUSES or blames_a_date(cause):
            today = f"this computer's clock says {wall_clock():%Y-%m-%d}"
            return warning("server", seen, f"{today}: if that is right, have the founder check the server's")
        return warning("server", seen, large_packets.REMEDY if large_packets.CAUSE in cause else REMEDY)

    def _needs_servers(self) -> bool:
        """In a large swarm, a server could not hold a connection to every member."""
        return self._members() <= limits.MESH_PEERS_MAX or not self._transport.connected

    def _has_server(self) -> bool:
        return not self._manager.state.delegates.keys().isdisjoint(self._transport.connected)

    def _is_found(self, place: Place, peer: PeerId) -> bool:
        present = {self._here, *self._transport.connected}
        return peer in present or self._answered.get(place) in present

    def _note_loss(self, places: dict[Place, PeerId]) -> None:
        """Only a server that the founder trusts is missed. Other members come and go."""
        delegates = self._manager.state.delegates
        trusted = [place for place, peer in places.items() if peer in delegates]
        if not trusted or self._has_server():
            self._lost = None
        else:
            self._lost = trusted[0], self._lost[1] if self._lost else loop_time()

    def _places(self) -> dict[Place, PeerId]:
        """Return where to look, and for whom. The founder's word comes first."""
        state = self._manager.state
        places = {Place(one.host, one.port): PeerId(one.peer) for one in state.servers}
        signed = set(places.values())
        # Until the founder has signed its servers, their names are known only from their pages.
        pages = valid_pages(state.profile.pages if state.profile and not signed else ())
        names = [url.hostname for url in map(urlsplit, pages) if url.hostname and url.port]
        for peer, contact in self._contacts.some(lambda one: not one.trains, UNSIGNED_MAX):
            addresses = [] if peer in signed else filter(None, map(address_or_none, contact.addresses))
            for address in addresses:
                for host in (*(names if peer in state.delegates else ()), address.host):
                    places.setdefault(Place(host, address.port), peer)
        return {place: peer for place, peer in places.items() if not self._manager.revokes(peer)}

    async def _search(self, place: Place) -> None:
        found = await resolve_entry(EntryPoint(place.host, place.port, self._here))
        addresses = [parse_address(one) for one in found[: limits.ADDRESSES_MAX]]
        answers = await asyncio.gather(*map(self._identify, addresses))
        peer = next((one for one in answers if isinstance(one, bytes)), None)
        if peer is None:
            causes = sorted(map(str, answers), key=blames_a_date)
            self._failures[place] = causes[-1] if causes else "its name has no address"
            return
        self._failures.pop(place, None)
        self._answered[place] = peer
        if peer != self._here:
            working = [address for address, one in zip(addresses, answers, strict=True) if one == peer]
            self._transport.meet(peer, working)

    async def _identify(self, address: Address) -> PeerId | str:
        """Return the member at an address, or why there is none."""
        try:
            return await self._transport.identify(address)
        except UnreachableError as error:
            return error.message
