"""Tells a node whom the founder trusts, what the time is, and which paths are relayed."""

import asyncio
from collections.abc import Callable

from p2ptrain.daemon.peers.network import SwarmNetwork
from p2ptrain.net.event_loop import loop_time
from p2ptrain.net.trust.certificates import Role, read_chain, wall_clock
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
        self._roles: dict[bytes, Role] = {}

    async def run(self) -> None:
        while True:
            await asyncio.sleep(EVERY_S)
            self.update()

    def update(self) -> None:
        rules = self._network.manager.state.succession
        clock_s = wall_clock().timestamp() - loop_time()
        if abs(clock_s - self._last.clock_s) < DRIFT_S:
            clock_s = self._last.clock_s
        keep_bytes = rules.weights_bytes if rules else Briefed().keep_bytes
        relayed = tuple(sorted(self._network.transport.relayed_peers()))
        brief = Briefed(self.trusted(), clock_s, keep_bytes, relayed, self._network.manager.state.restore)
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
            named += self._issuers()
        return tuple(sorted(peer for peer in set(named) if not manager.revokes(peer)))

    def _issuers(self) -> list[PeerId]:
        own = self._network.membership
        chains = dict(self._network.contacts.certificates()) | {own.member.peer: own.chain}
        self._roles = {chain: self._roles.get(chain) or read_chain(chain).role for chain in chains.values()}
        return [peer for peer, chain in chains.items() if self._roles[chain] is Role.ISSUER]
