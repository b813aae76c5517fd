"""Passes statements between attached scripts, and tells the local one what is wrong.

POST /script    the sender's `Statement` -> the receiver's
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress

from msgspec.structs import replace

from p2ptrain.control.api import Status
from p2ptrain.daemon.driver import Driver
from p2ptrain.daemon.peers.network import SwarmNetwork
from p2ptrain.net.event_loop import Background, loop_time, wait_for_event
from p2ptrain.net.reach.endpoint import Endpoint
from p2ptrain.node.lifecycle import State
from p2ptrain.protocol import inputs
from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.protocol.types import PeerId, Seconds, clean, remember
from p2ptrain.trainer.process.statements import Partner, Statement, SwarmNews

SCRIPT = Endpoint("/script", Statement, Statement, 4096, per_s=4.0, at_once=16)

PARTNERS_MAX = 64

TICK_S, WARNINGS_S, RETRY_S = 0.25, 2.0, 1.0
CONNECT_S: Seconds = 20.0

STALL_S: Seconds = 300.0
"""Nobody waits for a script that has taken no step for this long. It may be in a debugger."""


class ScriptNews:
    """With `collects`, this member only wants the result, and partners must not wait for its steps."""

    def __init__(
        self, network: SwarmNetwork, driver: Driver, status: Callable[[], Status], *, collects: bool
    ) -> None:
        self._network, self._driver, self._status, self._collects = network, driver, status, collects
        self._own, self._changed = Statement(), asyncio.Event()
        self._partners: dict[PeerId, tuple[Partner, Seconds]] = {}
        self._sending: set[PeerId] = set()
        network.transport.add_routes([SCRIPT.route(self._answer)])

    def on_statement(self, own: Statement) -> None:
        if own.result != self._own.result:  # those that have long waited for it must now get time to act
            waiting = {peer: one for peer, (one, _) in self._partners.items() if one.statement.result}
            self._partners |= {peer: (one, loop_time()) for peer, one in waiting.items()}
        self._own = own
        self._changed.set()

    async def run(self) -> None:
        background, sent, warnings = Background(), SwarmNews(), tuple[str, ...]()
        checked = accompanied = loop_time()
        try:
            while True:
                await wait_for_event(self._changed, TICK_S)
                self._changed.clear()
                present, now = self._present(), loop_time()
                for peer in present:
                    partner = self._update(peer, is_connected=True)
                    if partner.received != self._own and not (partner.is_mute or peer in self._sending):
                        self._sending.add(peer)
                        background.start(self._send(peer))
                for peer in self._partners.keys() - present:
                    self._update(peer, is_connected=False, received=None)
                accompanied = now if present else accompanied
                if now - checked > WARNINGS_S:
                    checked, warnings = now, self._warnings(is_lonely=now - accompanied > CONNECT_S)
                if self._collects:
                    self._driver.feed(inputs.Assigned(trains=False))
                partners = (
                    replace(one, is_stalled=now - at > STALL_S) for one, at in self._partners.values()
                )
                if (news := SwarmNews(tuple(partners), warnings)) != sent:
                    self._driver.trainer.send(sent := news)
        finally:
            await background.cancel()

    def _present(self) -> list[PeerId]:
        contacts, connected = self._network.contacts, self._network.transport.connected
        return [peer for peer in connected if (one := contacts.of(peer)) and one.trains][:PARTNERS_MAX]

    def _update(self, peer: PeerId, **fields: object) -> Partner:
        before, moved = self._partners.get(peer) or (Partner(""), loop_time())
        contact = self._network.contacts.of(peer)
        after = replace(before, name=clean(contact.name) if contact else "a member", **fields)
        entry = after, moved if after.statement == before.statement else loop_time()
        if peer in self._partners:
            self._partners[peer] = entry
        else:
            remember(self._partners, peer, entry, 2 * PARTNERS_MAX)
        return after

    async def _send(self, peer: PeerId) -> None:
        own, transport, before = self._own, self._network.transport, self._update(peer).statement
        with suppress(P2PTrainError):
            theirs = await SCRIPT.ask(transport, peer, own)
            if theirs is not None:
                known = self._update(peer).statement
                self._update(peer, received=own, statement=theirs if known is before else known)
            self._update(peer, is_mute=theirs is None)
        self._changed.set()
        await asyncio.sleep(RETRY_S * (self._update(peer).received != own))
        self._sending.discard(peer)

    def _answer(self, peer: PeerId, theirs: Statement) -> Statement:
        self._update(peer, statement=theirs, is_mute=False)
        self._changed.set()
        return self._own

    def _warnings(self, *, is_lonely: bool) -> tuple[str, ...]:
        status, driver = self._status(), self._driver
        node = status.node
        found = [
            *status.warnings,
            driver.error_warning,
            self._network.refusal_warning,
        ]
        if is_lonely and any(one.trains for one in node.peers):
            found.append("no other member is connected; if one is running, `p2ptrain doctor` may say why")
        if node.state == State.PAUSED:
            found.append(f"the swarm is paused here, so the script trains alone: {node.reason}")
        if node.together.is_rationed:
            found.append(
                "the daily budget makes exchanges rare; `p2ptrain config set limits.budget 0` lifts it"
            )
        return tuple(filter(None, found))
