"""An unreachable node keeps reservations at two relays and replaces lost ones."""

import asyncio
import contextlib
from collections import Counter
from itertools import pairwise
from random import Random
from types import SimpleNamespace

import aiohttp
import msgspec
import pytest

from p2ptrain.net import transport
from p2ptrain.net.relay import server as relay
from p2ptrain.net.relay.protocol import (
    CALL_BYTES_MAX,
    RELAY,
    RELAY_PATH,
    CallReply,
    CallRequest,
    IncomingCall,
)
from p2ptrain.net.relay.rendezvous import CALLS_BURST, RETRY_MAX_S, Reservations
from p2ptrain.net.relay.server import REPLIES_BURST
from p2ptrain.protocol.errors import UnreachableError
from p2ptrain.protocol.types import PeerId
from tests.net.virtual import run

PEERS = [PeerId(bytes([number]) * 32) for number in range(1, 5)]
A, B, C, D = PEERS


class FakeRelays:
    """Fake relays. `down` do not reply, `asked` holds the dial times, and `said` what they received."""

    def __init__(self, *down: PeerId) -> None:
        self.down = set(down)
        self.asked: list[tuple[PeerId, float]] = []
        self.said: list[bytes] = []
        self.open: dict[PeerId, asyncio.Queue[aiohttp.WSMessage]] = {}

    @contextlib.asynccontextmanager
    async def websocket(self, peer, path, bytes_max, heartbeat_s=None):
        assert (path, bytes_max) == (RELAY_PATH, CALL_BYTES_MAX)
        self.asked.append((peer, asyncio.get_running_loop().time()))
        await asyncio.sleep(0.1)
        if peer in self.down:
            raise UnreachableError("no answer")
        queue = self.open[peer] = asyncio.Queue()
        try:
            yield SimpleNamespace(receive=queue.get, send_bytes=self._hear)
        finally:
            del self.open[peer]

    async def _hear(self, data: bytes) -> None:
        self.said.append(data)

    def say(self, peer: PeerId, data: bytes) -> None:
        self.open[peer].put_nowait(aiohttp.WSMessage(aiohttp.WSMsgType.BINARY, data, None))

    def end(self, peer: PeerId) -> None:
        self.open[peer].put_nowait(aiohttp.WSMessage(aiohttp.WSMsgType.CLOSED, None, None))


async def agree(relay: PeerId, call: IncomingCall) -> CallReply:
    return CallReply(call.number, agreed=True)


@contextlib.asynccontextmanager
async def waiting(relays, candidates, answer=agree):
    changes: list[tuple[PeerId, ...]] = []
    one = Reservations(relays, answer, lambda: candidates, changes.append, Random(3))
    running = asyncio.create_task(one.run())
    try:
        yield one, changes
    finally:
        running.cancel()
        await one.close()


def test_the_first_two_relays_are_kept_and_reported():
    async def scenario():
        relays = FakeRelays(A)
        async with waiting(relays, [A, B, C, D]) as (one, changes):
            await asyncio.sleep(1.0)
            assert set(one.relays) == {B, C}
            assert changes == [(B,), (B, C)]

    run(scenario())


def test_a_lost_relay_is_replaced_at_once_and_not_asked_again_soon():
    async def scenario():
        relays = FakeRelays()
        async with waiting(relays, [A, B, C]) as (one, changes):
            await asyncio.sleep(1.0)
            relays.end(A)
            await asyncio.sleep(0.2)
            assert set(one.relays) == {B, C}
            assert changes[-2:] == [(B,), (B, C)]
            await asyncio.sleep(60.0)
            assert set(one.relays) == {B, C}

    run(scenario())


def test_a_relay_that_forwards_no_calls_is_replaced():
    async def scenario():
        relays, call = FakeRelays(), msgspec.msgpack.encode(IncomingCall(1, D, CallRequest(RELAY, bytes(16))))
        async with waiting(relays, [A, B, C]) as (_, changes):
            for _ in range(10):
                await asyncio.sleep(600.0)
                relays.say(A, call)
            assert changes == [(A,), (A, B), (A, C)]

    run(scenario())


def test_a_network_change_renews_all_reservations():
    """The old connections are dead, which would go unnoticed for half a minute."""

    async def scenario():
        relays = FakeRelays()
        async with waiting(relays, [A, B, C]) as (one, _):
            await asyncio.sleep(1.0)
            one.renew()
            await asyncio.sleep(0.5)
            assert set(one.relays) == {A, B}
            assert Counter(peer for peer, _ in relays.asked) == {A: 2, B: 2}

    run(scenario())


@pytest.mark.parametrize("greets", [False, True], ids=["down", "ends at once"])
def test_relays_that_fail_are_asked_ever_less_often(greets):
    """Every change of reservations is announced to the whole swarm."""

    async def scenario():
        relays = FakeRelays() if greets else FakeRelays(A, B)
        async with waiting(relays, [A, B]):
            while asyncio.get_running_loop().time() < 3600.0:
                await asyncio.sleep(1.0)
                for peer in relays.open:
                    relays.end(peer)
        times = [at for peer, at in relays.asked if peer == A]
        gaps = [later - earlier for earlier, later in pairwise(times)]
        assert 14 <= len(times) <= 24
        assert min(gaps) > 3.0
        assert max(gaps) <= 1.25 * RETRY_MAX_S + 6.0
        assert max(Counter(peer for peer, _ in relays.asked).values()) == len(times)

    run(scenario())


def test_needless_reservations_are_released():
    async def scenario():
        relays, candidates = FakeRelays(), [A, B]
        async with waiting(relays, candidates) as (one, changes):
            await asyncio.sleep(1.0)
            candidates.clear()
            one.check_now()
            await asyncio.sleep(0.1)
            assert (one.relays, changes[-1], relays.open) == ((), (), {})
            candidates += [C]
            await asyncio.sleep(6.0)
            assert one.relays == (C,)

    run(scenario())


@pytest.mark.attack
@pytest.mark.parametrize(
    "said",
    [
        [b"\xc1"],
        [b""],
        [msgspec.msgpack.encode(IncomingCall(1, A, CallRequest(RELAY, bytes(16))))] * (CALLS_BURST + 36),
    ],
    ids=["nonsense", "nothing", "a flood"],
)
def test_a_relay_that_breaks_rules_is_left(said):
    async def scenario():
        relays = FakeRelays()
        async with waiting(relays, [A]) as (one, _):
            await asyncio.sleep(1.0)
            for data in said:
                relays.say(A, data)
            await asyncio.sleep(0.5)
            assert one.relays == ()
            assert len(relays.said) <= CALLS_BURST + 8

    run(scenario())


def test_a_slow_answer_holds_up_no_other():
    async def answer(relay: PeerId, call: IncomingCall) -> CallReply:
        await asyncio.sleep(100.0 if call.number == 1 else 0.1)
        return CallReply(call.number, agreed=False)

    async def scenario():
        relays = FakeRelays()
        async with waiting(relays, [A], answer):
            await asyncio.sleep(1.0)
            for number in (1, 2):
                data = msgspec.msgpack.encode(IncomingCall(number, B, CallRequest(RELAY, bytes(16))))
                relays.say(A, data)
            await asyncio.sleep(1.0)
            assert [msgspec.msgpack.decode(one, type=CallReply).number for one in relays.said] == [2]

    run(scenario())


# -- with real relays --------------------------------------------------------------------------------


async def test_members_that_do_not_relay_are_skipped(swarm, until):
    one, none, good = await swarm.node(), await swarm.node(relay=None), await swarm.node()
    for other in (none, good):
        one.transport.learn(other.peer, other.addresses)
    one.transport.rendezvous.candidates = lambda: [none.peer, good.peer]
    one.transport.rendezvous.reservations.check_now()
    await until(lambda: one.transport.rendezvous.reservations.relays == (good.peer,))


@pytest.mark.parametrize("side", ["guest", "relay"])
async def test_a_reservation_ends_when_either_side_refuses_the_other(swarm, until, monkeypatch, side):
    monkeypatch.setattr(transport, "CLOSE_S", 0.05)
    banned: set[PeerId] = set()
    middle, guest = [await swarm.node(refused=banned.__contains__) for _ in range(2)]
    guest.transport.learn(middle.peer, middle.addresses)
    guest.transport.rendezvous.candidates = lambda: [middle.peer]
    guest.transport.rendezvous.reservations.check_now()
    await until(lambda: middle.transport.rendezvous.relay.guests == [guest.peer])
    one, other = (guest, middle) if side == "guest" else (middle, guest)
    one.transport.hangup(other.peer, "not needed now")
    await asyncio.sleep(0.15)
    assert guest.transport.rendezvous.reservations.relays == (middle.peer,)
    banned.add(other.peer)
    one.transport.hangup(other.peer, "banned")
    await until(lambda: middle.transport.rendezvous.relay.guests == [])
    await until(lambda: guest.transport.rendezvous.reservations.relays == ())


async def test_reservations_are_limited_and_a_new_one_replaces_the_old(swarm, until, monkeypatch):
    monkeypatch.setattr(relay, "RESERVATIONS_MAX", 1)
    middle, first, second = [await swarm.node() for _ in range(3)]
    serving = middle.transport.rendezvous.relay
    for one in (first, second):
        one.transport.learn(middle.peer, middle.addresses)

    def reserve(one):
        return one.transport.client.websocket(middle.peer, RELAY_PATH, CALL_BYTES_MAX)

    async with reserve(first) as old, reserve(first) as new:
        assert (await old.receive(timeout=20.0)).type == aiohttp.WSMsgType.CLOSE
        assert serving.guests == [first.peer]
        with pytest.raises(aiohttp.WSServerHandshakeError, match="503"):
            await reserve(second).__aenter__()
        with pytest.raises(TimeoutError):
            await new.receive(timeout=0.1)
    await until(lambda: serving.guests == [])


@pytest.mark.attack
@pytest.mark.parametrize(
    "said",
    [
        bytes(range(64)),
        bytes(CALL_BYTES_MAX + 1),
        "text",
        [msgspec.msgpack.encode(CallReply(7, agreed=True))] * (2 * REPLIES_BURST),
    ],
    ids=["noise", "too long", "text", "a flood"],
)
async def test_a_misbehaving_guest_is_dropped(swarm, until, said):
    middle, guest = await swarm.node(), await swarm.node()
    guest.transport.learn(middle.peer, middle.addresses)
    async with guest.transport.client.websocket(middle.peer, RELAY_PATH, CALL_BYTES_MAX) as websocket:
        await until(lambda: middle.transport.rendezvous.relay.guests == [guest.peer])
        with contextlib.suppress(ConnectionError):
            for data in said if isinstance(said, list) else [said]:
                await (websocket.send_str(data) if isinstance(data, str) else websocket.send_bytes(data))
        await until(lambda: middle.transport.rendezvous.relay.guests == [])
