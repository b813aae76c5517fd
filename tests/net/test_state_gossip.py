"""States are compared with one neighbour at a time, since a request may cost a handshake."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Any

from p2ptrain.net.admission.state_gossip import COMPARE_EVERY_S, StateGossip
from p2ptrain.net.admission.swarm_state import SwarmStateStore
from p2ptrain.protocol.errors import UnreachableError
from p2ptrain.protocol.types import PeerId
from tests.net.virtual import run

ANNA, BERT, CARA = (PeerId(bytes([number]) * 32) for number in (1, 2, 3))


class FakeTransport:
    """Neighbours that never reply, with a record of the requests."""

    def __init__(self, *connected: PeerId) -> None:
        self.connected = list(connected)
        self.asked: list[tuple[float, PeerId]] = []

    def agrees(self, peer: PeerId) -> bool:
        return peer == CARA

    @contextlib.asynccontextmanager
    async def request(self, method: str, peer: PeerId, *_: Any) -> AsyncIterator[Any]:
        self.asked.append((asyncio.get_running_loop().time(), peer))
        raise UnreachableError("no answer")
        yield


def gossip(transport: FakeTransport) -> StateGossip:
    made = StateGossip(SwarmStateStore(bytes(32), b"", lambda _: None), lambda *_: None)
    made.transport = transport  # type: ignore[assignment]
    return made


async def minutes(transport: FakeTransport, count: int) -> None:
    task = asyncio.create_task(gossip(transport).run())
    await asyncio.sleep(count * COMPARE_EVERY_S + 1)
    task.cancel()


def test_one_a_minute_and_each_in_turn() -> None:
    transport = FakeTransport(ANNA, BERT, CARA)
    run(minutes(transport, 6))
    assert [peer for _, peer in transport.asked] == [ANNA, BERT, CARA] * 2
    assert [at for at, _ in transport.asked] == [COMPARE_EVERY_S * turn for turn in range(1, 7)]


def test_only_current_neighbours_are_asked() -> None:
    async def change(transport: FakeTransport) -> None:
        task = asyncio.create_task(gossip(transport).run())
        await asyncio.sleep(COMPARE_EVERY_S + 1)
        transport.connected = [CARA]
        await asyncio.sleep(2 * COMPARE_EVERY_S)
        task.cancel()

    transport = FakeTransport(ANNA, BERT)
    run(change(transport))
    assert [peer for _, peer in transport.asked] == [ANNA, CARA, CARA]


def test_an_isolated_node_sends_no_requests() -> None:
    transport = FakeTransport()
    run(minutes(transport, 2))
    assert transport.asked == []


def test_a_new_peer_with_the_same_state_is_not_asked() -> None:
    async def greet(transport: FakeTransport) -> None:
        one = gossip(transport)
        for peer in transport.connected:
            one.greet(peer)
        await asyncio.sleep(1)

    transport = FakeTransport(ANNA, CARA)
    run(greet(transport))
    assert [peer for _, peer in transport.asked] == [ANNA]
