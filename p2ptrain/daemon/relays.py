"""NAT traversal: port mapping, dial-backs and relay selection."""

import asyncio
import hashlib
import ipaddress
from collections.abc import Callable, Iterable
from functools import partial

from p2ptrain.daemon.config import Network
from p2ptrain.daemon.contacts import ContactBook
from p2ptrain.daemon.reachability import Reachability, given_addresses, is_public_address
from p2ptrain.net.addresses import VIA, is_public
from p2ptrain.net.reach.dial_back import Outcome, proven
from p2ptrain.net.router.portmap import PortMapper, PortState
from p2ptrain.net.transport import Transport
from p2ptrain.net.trust.identity import Identity
from p2ptrain.protocol.messages import Contact
from p2ptrain.protocol.types import PeerId

SECRET_DOMAIN = b"p2ptrain-port-mapping-v1\0"

RELAY_CANDIDATES_MAX = 8
"""Members considered as relays at a time; two are needed (guess)."""


class Outside:
    """Connects `Reachability` to the transport and the router, and chooses relays when they are needed.

    It calls `changed` with the addresses to advertise whenever they change.
    """

    def __init__(
        self,
        config: Network,
        identity: Identity,
        port: int,
        transport: Transport,
        contacts: ContactBook,
        changed: Callable[[tuple[str, ...]], None],
    ) -> None:
        self._port = port
        self._transport = transport
        self._contacts = contacts
        self._is_loopback = bool(config.listen) and ipaddress.ip_address(config.listen).is_loopback
        self._is_unverified = True
        secret = hashlib.sha256(identity.sign(SECRET_DOMAIN)).digest()
        asks_router = config.map_port and not self._is_loopback
        self._reachability = Reachability(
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
        rendezvous.changed = self._reachability.set_relays
        rendezvous.own = self._dialable
        rendezvous.candidates = self._relays

    @property
    def summary(self) -> str:
        """A description of how peers reach this node."""
        if self._is_loopback:
            return "only this computer reaches this node: `listen` under [network]"
        return self._reachability.summary

    @property
    def router(self) -> str:
        """A description of the port mapping."""
        return "" if self._is_loopback else self._reachability.router.words

    @property
    def port_state(self) -> PortState:
        return self._reachability.router

    def start(self) -> None:
        if not self._is_loopback:
            self._reachability.start(self._port)

    def on_connect(self) -> None:
        """Handle a new peer, which may offer a dial-back or a relay.

        A node that was alone may have been offline, and may now have another public address.
        """
        self._transport.rendezvous.reservations.look()
        if self._is_unverified or len(self._transport.connected) == 1:
            self._reachability.verify_soon()

    async def close(self) -> None:
        await self._reachability.close()

    def _dialable(self) -> list[str]:
        """Return the addresses at which a peer can dial this node directly."""
        if not self._reachability.is_reachable:
            return []
        return [text for text in self._reachability.addresses if is_public_address(text)]

    def _relays(self) -> list[PeerId]:
        """Return relay candidates, or none if this node is, or may soon prove to be, directly reachable."""
        addresses = self._reachability.addresses
        if self._is_loopback or (self._is_unverified and any(map(is_public_address, addresses))):
            return []
        if not self._reachability.is_reachable:
            return self._relay_candidates()
        # Peers without IPv6 can reach neither an IPv6-only node nor an IPv6-only relay.
        return (
            []
            if _has_ipv4(addresses)
            else [one for one in self._relay_candidates() if self._serves_ipv4(one)]
        )

    def _relay_candidates(self) -> list[PeerId]:
        """Return directly reachable members, preferring connected ones and then bootstrap nodes."""
        connected = dict.fromkeys(self._transport.connected)
        found = dict(self._contacts.some(_accepts_connections, RELAY_CANDIDATES_MAX))
        found |= {
            peer: one for peer in connected if (one := self._contacts.of(peer)) and _accepts_connections(one)
        }
        return sorted(found, key=lambda peer: (peer not in connected, found[peer].trains))[
            :RELAY_CANDIDATES_MAX
        ]

    def _serves_ipv4(self, relay: PeerId) -> bool:
        contact = self._contacts.of(relay)
        return contact is not None and (not contact.trains or _has_ipv4(contact.addresses))

    async def _prove(self, port: int) -> tuple[str, ...] | None:
        """Ask two members to dial back. Relay candidates come first: a LAN peer sees another address."""
        peers = dict.fromkeys([*self._relay_candidates(), *self._transport.connected])
        results = await self._transport.dial_back.ask_some(self._transport, peers, port)
        replies = [one for one in results if one.outcome is not Outcome.NO_ANSWER]
        self._is_unverified = not replies
        if not replies:
            return None
        found = tuple(str(address) for address in proven(replies) if is_public(address.host))
        asyncio.get_running_loop().call_soon(
            self._update_relays, bool(found) and not self._reachability.is_reachable
        )
        return found

    def _update_relays(self, became_reachable: bool) -> None:
        self._transport.rendezvous.reservations.look()
        if became_reachable:
            self._transport.address_changed()


def _accepts_connections(contact: Contact) -> bool:
    """Return whether a member claims to be dialable. A bootstrap node may be on a private network."""
    if any(text.startswith(VIA) for text in contact.addresses):
        return False
    return not contact.trains or any(map(is_public_address, contact.addresses))


def _has_ipv4(addresses: Iterable[str]) -> bool:
    return any(is_public_address(text) and not text.startswith("[") for text in addresses)
