"""Tells a node whom the founder trusts, what the time is, and which paths are relayed."""

import asyncio
from collections.abc import Callable

from p2ptrain.daemon.peers.network import SwarmNetwork
from p2ptrain.net.event_loop import loop_time
from p2ptrain.net.trust.certificates import MemberCertificate, Role, read_chain, wall_clock
from p2ptrain.protocol.inputs import Briefed, Input
from p2ptrain.protocol.types import PeerId, Seconds

EVERY_S: Seconds = 2.0

DRIFT_S: Seconds = 10.0
"""The node's clock may stand still during sleep. Smaller differences are not worth an input."""


class Briefing:
    def __init__(self, network: SwarmNetwork, feed: Callable[[Input], None]) -> None:
        self._network = network
        self._feed = feed
        self._last = Briefed()
        self._read: dict[bytes, MemberCertificate] = {}

    async def run(self) -> None:
        while True:
            await asyncio.sleep(EVERY_S)
            self.update()

    def update(self) -> None:
        state = self._network.manager.state
        rules = state.succession
        clock_s = wall_clock().timestamp() - loop_time()
        if abs(clock_s - self._last.clock_s) < DRIFT_S:
            clock_s = self._last.clock_s
        keep_bytes = rules.weights_bytes if rules else Briefed().keep_bytes
        relayed = tuple(sorted(self._network.transport.relayed_peers()))
        trusted = self.trusted()
        is_private = not (state.openings or state.profile or rules)
        invited = () if is_private else self._invited(trusted)
        brief = Briefed(trusted, clock_s, keep_bytes, relayed, state.restore, invited, is_private)
        if brief != self._last:
            self._last = brief
            self._feed(brief)

    def trusted(self) -> tuple[PeerId, ...]:
        """Return the founder, the owners, and those that may admit members, such as a paired server."""
        manager = self._network.manager
        named = [*manager.state.delegates, *manager.stewardship.tally.owners]
        if (rules := manager.state.succession) is not None:
            named.append(PeerId(rules.founder))  # a steward could write any role into a certificate
        else:
            named += [one.peer for one in self._members() if one.role is Role.ISSUER]
        return tuple(sorted(peer for peer in set(named) if not manager.revokes(peer)))

    def _invited(self, trusted: tuple[PeerId, ...]) -> tuple[PeerId, ...]:
        """Return those with a personal invite. A steward could write that into any certificate too."""
        issuers = None, *trusted, *(one.peer for one in self._network.manager.state.retired)
        found = (one for one in self._members() if one.is_invited and one.issuer in issuers)
        return tuple(sorted(one.peer for one in found))

    def _members(self) -> list[MemberCertificate]:
        own = self._network.membership
        chains = dict(self._network.contacts.certificates()) | {own.member.peer: own.chain}
        self._read = {chain: self._read.get(chain) or read_chain(chain) for chain in chains.values()}
        return list(self._read.values())
