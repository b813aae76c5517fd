"""Remembers where each peer can be dialled."""

import ipaddress
from collections.abc import Callable, Iterable
from functools import lru_cache
from typing import NamedTuple

from p2ptrain.net.addresses import RELAYS_MAX, VIA, Address, AddressFilter, parse_address
from p2ptrain.protocol import limits
from p2ptrain.protocol.types import PeerId, peer_from_text, remember

NEAR_MAX = 64
"""Local-network members to remember: two classrooms (guess)."""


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
