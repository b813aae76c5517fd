"""Calls through a relay: routes, permissions, rate limits and failures."""

import asyncio
import contextlib
import os
import socket

import aiohttp
import msgspec
import pytest

from p2ptrain.net.addresses import Address, is_dialable, parse_address
from p2ptrain.net.channel.preamble import EXPECTED_MAX, TLS_HANDSHAKE, Preamble, PreambleKind, make_token
from p2ptrain.net.reach import hole_punching
from p2ptrain.net.reach.client import ask
from p2ptrain.net.reach.observed_address import ObservedAddress
from p2ptrain.net.relay import client as relay_client
from p2ptrain.net.relay import protocol
from p2ptrain.net.relay import server as relay
from p2ptrain.net.relay.protocol import (
    PUNCH,
    RELAY,
    RELAY_PATH,
    REVERSE,
    SESSION_PATH,
    CallAccepted,
    CallRequest,
    IncomingCall,
    Tunnels,
)
from p2ptrain.net.routes import NoRouteError, RouteError, RouteName
from p2ptrain.protocol.messages import decode
from p2ptrain.protocol.types import PeerId, peer_text
from tests.net.conftest import LOOPBACK
from tests.systems import only_linux_has

TOKEN = bytes(16)


def via(*relays) -> list[str]:
    return [f"via:{peer_text(one.peer)}" for one in relays]


def route(node, name: RouteName):
    return next(one for one in node.transport.rendezvous.fallbacks if one.name == name)


def observe_own_port(node) -> None:
    node.transport.observer.observe = lambda: asyncio.sleep(
        0, ObservedAddress(parse_address(node.addresses[0]), keeps_ports=True)
    )


def only(node, *names: RouteName) -> None:
    node.transport.client.fallbacks[:] = [route(node, name) for name in names]


@pytest.fixture(autouse=True)
def no_refill(monkeypatch):
    """A busy computer must not earn more calls while it uses up a burst."""
    for module in (relay, relay_client):
        monkeypatch.setattr(module, "CALLS_PER_S", 0.001)


@pytest.fixture
async def three(swarm, until):
    """A caller, a relay and a callee."""
    caller, middle, called = await swarm.node(), await swarm.node(), await swarm.node()
    called.transport.learn(middle.peer, middle.addresses)
    called.transport.rendezvous.candidates = lambda: [middle.peer]
    called.transport.rendezvous.reservations.check_now()
    await until(lambda: called.transport.rendezvous.reservations.relays)
    caller.transport.learn(middle.peer, middle.addresses)
    caller.transport.learn(called.peer, via(middle))
    return caller, middle, called


async def place_call(node, middle, peer, wanted: CallRequest | bytes) -> tuple[int, bytes]:
    data = wanted if isinstance(wanted, bytes) else msgspec.msgpack.encode(wanted)
    path = f"{RELAY_PATH}/{peer_text(peer)}"
    return await ask(node.transport, "POST", middle.peer, path, data=data, bytes_max=1024)


@contextlib.contextmanager
def victim():
    """An unrelated service that must never be dialled."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.setblocking(False)
        yield server, f"127.0.0.1:{server.getsockname()[1]}"
        with pytest.raises(BlockingIOError):
            server.accept()


# -- routes ----------------------------------------------------------------------------------------


async def test_a_reachable_caller_requests_a_reverse_connection(three, until):
    caller, _, called = three
    only(caller, "reverse")
    caller.transport.rendezvous.own = lambda: ["no address", *caller.addresses]
    assert await caller.transport.dial(called.peer)
    await until(lambda: called.events.ups == [caller.peer])
    assert caller.transport.path(called.peer).startswith("reverse 127.0.0.1 port ")
    assert called.transport.path(caller.peer) == f"reverse 127.0.0.1 port {caller.transport.port}"
    for one, other in ((caller, called), (called, caller)):
        one.transport.send(other.peer, b"hello")
    await until(lambda: caller.events.frames and called.events.frames)


@pytest.mark.parametrize(
    "sharing",
    [
        "as this system has it",
        pytest.param("without SO_REUSEPORT", marks=only_linux_has("Wine's rules for ports")),
    ],
)
async def test_both_dial_each_other(three, until, sharing, monkeypatch):
    """Without a NAT, a dial reaches the port that the other has opened for this punch."""
    if sharing == "without SO_REUSEPORT":
        monkeypatch.setattr(hole_punching, "share", lambda _: None)
    caller, _, called = three
    only(caller, "punched")

    observe_own_port(caller)
    observe_own_port(called)
    assert await caller.transport.dial(called.peer)
    await until(lambda: called.events.ups == [caller.peer])
    for one, other in ((caller, called), (called, caller)):
        path = one.transport.path_to(other.peer)
        assert path.route == "punched"
        assert path.address.port != other.transport.port


async def test_two_symmetric_routers_do_not_try(three):
    caller, _, called = three
    for node in (caller, called):
        seen = ObservedAddress(parse_address(node.addresses[0]), symmetric=True)
        node.transport.observer.observe = lambda seen=seen: asyncio.sleep(0, seen)
    with pytest.raises(RouteError, match="declined"):
        await route(caller, "punched").open(called.peer)


@pytest.mark.parametrize(("name", "why"), [("reverse", "cannot be dialled either"), ("punched", "unknown")])
async def test_an_impossible_route_places_no_call(three, name, why, monkeypatch):
    caller, _, called = three
    monkeypatch.setattr(relay_client.Caller, "call", lambda *_: pytest.fail("the relay was asked"))
    with pytest.raises(NoRouteError, match=why):
        await route(caller, name).open(called.peer)


async def test_a_peer_without_a_reservation_cannot_be_called(three, swarm):
    caller, _, _ = three
    other = await swarm.node()
    caller.transport.rendezvous.own = lambda: caller.addresses
    for name in ("reverse", "punched", "relay"):
        with pytest.raises(NoRouteError, match="no known relay"):
            await route(caller, name).open(other.peer)


async def test_relay_cycles_do_not_recurse(three, monkeypatch):
    monkeypatch.setattr(relay_client, "CALL_S", 60.0)
    caller, middle, called = three
    caller.transport.learn(called.peer, via(middle))
    caller.transport.learn(middle.peer, via(called))
    async with asyncio.timeout(9.0):  # just before the dial itself would time out
        assert not await caller.transport.dial(called.peer)


# -- what a member may ask -------------------------------------------------------------------------


@pytest.mark.attack
@pytest.mark.parametrize("wanted", [REVERSE, PUNCH])
async def test_a_call_cannot_name_a_forbidden_address(three, wanted):
    caller, middle, called = three
    callee = called.transport.rendezvous._callee
    callee._context = callee._context._replace(allow=is_dialable)
    with victim() as (_, address):
        status, _ = await place_call(caller, middle, called.peer, CallRequest(wanted, TOKEN, (address,)))
        await asyncio.sleep(0.05)
    assert status == 403


@pytest.mark.attack
async def test_a_relay_cannot_aim_its_token_at_another_service(three):
    """The relay announces another service's address and sends a command as the session token."""
    caller, middle, called = three
    heard: asyncio.Queue[bytes] = asyncio.Queue()

    async def serve(reader, writer) -> None:
        heard.put_nowait(await reader.read(100))
        writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as service:
        called.transport.learn(middle.peer, [f"127.0.0.1:{service.sockets[0].getsockname()[1]}"])
        call = IncomingCall(1, caller.peer, CallRequest(RELAY, b"words of its own"))
        assert (await called.transport.rendezvous._callee.answer(middle.peer, call)).agreed
        async with asyncio.timeout(20.0):
            assert (await heard.get()).startswith(TLS_HANDSHAKE)


@pytest.mark.attack
@pytest.mark.parametrize(
    "text",
    [
        "192.168.1.7:9100",
        "10.0.0.1:8080",
        "172.17.0.1:2375",
        "100.64.3.2:4001",
        "[fd00::1]:4001",
        "169.254.1.1:8080",
        "5.5.5.5:80",
        "router.home:8080",
        "via:x",
    ],
)
def test_a_call_leads_to_no_private_network(text):
    assert protocol.usable([text, "5.5.5.5:4001"], LOOPBACK) == [Address("5.5.5.5", 4001)]
    assert protocol.usable(["127.0.0.1:4001"], is_dialable) == []


@pytest.mark.attack
@pytest.mark.parametrize("wanted", [REVERSE, PUNCH])
async def test_a_token_cannot_contain_a_command(three, wanted, closed_port):
    """Tokens are sent without TLS, so line-based services must never see a newline in one."""
    caller, middle, called = three
    observe_own_port(called)
    request = CallRequest(wanted, b"\nFLUSHALL\nQUIT!\n", (f"127.0.0.1:{closed_port}",))
    assert (await place_call(caller, middle, called.peer, request))[0] == 403
    assert not any(b"\n" in make_token() for _ in range(1000))


@pytest.mark.attack
async def test_the_relay_limits_the_call_rate(three, monkeypatch, closed_port):
    monkeypatch.setattr(relay_client, "DIAL_S", 0.05)
    caller, middle, called = three
    wanted = CallRequest(REVERSE, TOKEN, (f"127.0.0.1:{closed_port}",))
    statuses = [
        (await place_call(caller, middle, called.peer, wanted))[0] for _ in range(relay.CALLS_BURST + 3)
    ]
    assert statuses == [200] * relay.CALLS_BURST + [429] * 3


@pytest.mark.attack
async def test_the_callee_limits_the_call_rate(three, monkeypatch, closed_port):
    """A relay may let everything through."""
    caller, middle, called = three
    monkeypatch.setattr(middle.transport.rendezvous.relay._rates, "take", lambda *_: True)
    wanted = CallRequest(REVERSE, TOKEN, (f"127.0.0.1:{closed_port}",))
    statuses = [
        (await place_call(caller, middle, called.peer, wanted))[0]
        for _ in range(relay_client.CALLS_BURST + 8)
    ]
    assert statuses == [200] * relay_client.CALLS_BURST + [403] * 8


@pytest.mark.attack
async def test_concurrent_calls_are_limited(three, monkeypatch):
    monkeypatch.setattr(relay_client, "ACTIVE_CALLS_MAX", 3)
    caller, middle, called = three
    monkeypatch.setattr(Tunnels, "open", hang)
    wanted = [CallRequest(RELAY, make_token()) for _ in range(4)]
    assert [(await place_call(caller, middle, called.peer, one))[0] for one in wanted] == [200] * 3 + [403]


@pytest.mark.attack
@pytest.mark.parametrize("callers", ["one and the same", "many"])
async def test_a_relay_that_invents_calls_does_not_drown_those_of_others(swarm, monkeypatch, callers):
    """A relay can name any caller, and could otherwise make this node unreachable."""
    called = (await swarm.node()).transport.rendezvous._callee
    monkeypatch.setattr(Tunnels, "open", hang)
    liar, honest, caller = (PeerId(bytes([number]) * 32) for number in range(3))

    async def agrees(relay: PeerId, caller: PeerId) -> bool:
        return (await called.answer(relay, IncomingCall(1, caller, CallRequest(RELAY, TOKEN)))).agreed

    names = [
        caller if callers == "one and the same" else PeerId(os.urandom(32))
        for _ in range(relay_client.ACTIVE_CALLS_MAX + 1)
    ]
    assert not all([await agrees(liar, name) for name in names])
    assert await agrees(honest, caller)


@pytest.mark.attack
async def test_a_refused_peer_can_neither_call_nor_be_called(three):
    """Relay and callee each apply their own refusals."""
    caller, middle, called = three
    called.banned.add(caller.peer)
    assert (await place_call(caller, middle, called.peer, CallRequest(RELAY, TOKEN)))[0] == 403
    middle.banned.add(called.peer)
    assert (await place_call(caller, middle, called.peer, CallRequest(RELAY, TOKEN)))[0] == 404


@pytest.mark.attack
async def test_malformed_calls_are_refused(three):
    caller, middle, called = three
    for body, status in (
        (b"", 400),
        (b"\xc1", 400),
        (msgspec.msgpack.encode(["relay", bytes(15)]), 400),
        (msgspec.msgpack.encode(["relay", bytes(16), ["x" * 65]]), 400),
        (msgspec.msgpack.encode(["relay", bytes(16), [""] * 9]), 400),
        (msgspec.msgpack.encode(["relay", bytes(16), ["\ud800".encode("utf-8", "surrogatepass")]]), 400),
        (bytes(protocol.CALL_BYTES_MAX + 1), 400),
        (msgspec.msgpack.encode(["a future route", bytes(16), [], False, "more"]), 403),
    ):
        assert (await place_call(caller, middle, called.peer, body))[0] == status, body


async def test_an_unknown_callee_is_not_found(three, swarm):
    caller, middle, _ = three
    assert (await place_call(caller, middle, caller.peer, CallRequest(RELAY, TOKEN)))[0] == 404


async def test_an_unanswered_call_times_out(three, monkeypatch, until):
    monkeypatch.setattr(relay, "CALL_S", 0.1)
    caller, middle, called = three

    async def sleep(*_: object) -> None:
        await asyncio.sleep(60)

    monkeypatch.setattr(called.transport.rendezvous.reservations, "_answer", sleep)
    assert (await place_call(caller, middle, called.peer, CallRequest(RELAY, TOKEN)))[0] == 504
    await until(lambda: middle.transport.rendezvous.relay.sessions == 0)


async def test_a_call_fails_at_once_when_the_callee_leaves(three, monkeypatch):
    caller, middle, called = three

    async def leave(*_: object) -> None:
        called.transport.rendezvous.candidates = tuple
        called.transport.rendezvous.reservations.check_now()
        await asyncio.sleep(60)

    monkeypatch.setattr(called.transport.rendezvous.reservations, "_answer", leave)
    monkeypatch.setattr(relay, "CALL_S", 60.0)
    assert (await place_call(caller, middle, called.peer, CallRequest(RELAY, TOKEN)))[0] == 504


# -- sessions --------------------------------------------------------------------------------------


async def hang(*_: object) -> socket.socket:
    """Replace `Tunnels.open` with a call that never connects."""
    await asyncio.sleep(60)
    raise AssertionError


@pytest.mark.attack
async def test_sessions_are_limited_and_unused_ones_expire(three, monkeypatch, until):
    monkeypatch.setattr(relay, "TOKEN_S", 3.0)
    monkeypatch.setattr(relay, "SESSIONS_PER_PEER_MAX", 4)
    caller, middle, called = three
    monkeypatch.setattr(Tunnels, "open", hang)
    wanted = [CallRequest(RELAY, make_token()) for _ in range(6)]
    statuses = [(await place_call(caller, middle, called.peer, one))[0] for one in wanted]
    assert statuses == [200] * 4 + [503] * 2
    await until(lambda: middle.transport.rendezvous.relay.sessions == 0)
    for _ in range(EXPECTED_MAX):  # raises if a slot has leaked
        middle.transport.rendezvous.arrivals.expect(PreambleKind.SPLICE)


@pytest.mark.attack
async def test_one_caller_cannot_take_all_sessions_of_a_callee(three, swarm, monkeypatch):
    caller, middle, called = three
    other = await swarm.node()
    other.transport.learn(middle.peer, middle.addresses)
    monkeypatch.setattr(Tunnels, "open", hang)
    for node in [caller] * relay.CALLS_BURST + [other]:
        status, _ = await place_call(node, middle, called.peer, CallRequest(RELAY, make_token()))
    assert status == 200


async def guests_of(swarm, middle, count, until):
    guests = [await swarm.node() for _ in range(count)]
    for guest in guests:
        guest.transport.learn(middle.peer, middle.addresses)
        guest.transport.rendezvous.candidates = lambda: [middle.peer]
        guest.transport.rendezvous.reservations.check_now()
    await until(lambda: len(middle.transport.rendezvous.relay.guests) == count)
    return guests


@pytest.mark.parametrize(("means", "granted"), [(0, 16 + 6 * 12), (200, 50)])
async def test_a_members_sessions_follow_the_swarm_and_the_relays_means(
    swarm, until, monkeypatch, means, granted
):
    """It gets five with each partner if the relay can afford them, and never takes all."""
    monkeypatch.setattr(relay, "TOKEN_S", 600.0)
    monkeypatch.setattr(Tunnels, "open", hang)
    middle = await swarm.node(relay=relay.RelayLimits(sessions=means))
    greedy, *others = await guests_of(swarm, middle, 12, until)
    statuses = [
        (await place_call(greedy, middle, other.peer, CallRequest(RELAY, make_token())))[0]
        for other in 10 * others
    ]
    assert statuses == [200] * granted + [503] * (110 - granted)
    assert (await place_call(others[0], middle, others[1].peer, CallRequest(RELAY, make_token())))[0] == 200


@pytest.mark.attack
async def test_all_sessions_together_are_bounded(three, monkeypatch):
    monkeypatch.setattr(relay, "SESSIONS_MAX", 2)
    caller, middle, called = three
    monkeypatch.setattr(Tunnels, "open", hang)
    wanted = [CallRequest(RELAY, make_token()) for _ in range(3)]
    assert [(await place_call(caller, middle, called.peer, one))[0] for one in wanted] == [200, 200, 503]


@pytest.mark.attack
async def test_a_token_that_is_used_already_is_refused(three, monkeypatch):
    caller, middle, called = three
    monkeypatch.setattr(Tunnels, "open", hang)
    assert (await place_call(caller, middle, called.peer, CallRequest(RELAY, TOKEN)))[0] == 200
    assert (await place_call(caller, middle, called.peer, CallRequest(RELAY, TOKEN)))[0] == 503
    assert middle.transport.rendezvous.relay.sessions == 1


async def websocket_status(node, middle, token: bytes) -> int:
    try:
        async with node.transport.client.websocket(middle.peer, SESSION_PATH + token.hex(), 65536):
            return 101
    except aiohttp.WSServerHandshakeError as error:
        return error.status


@pytest.mark.attack
async def test_a_websocket_to_a_session_is_for_its_peers_only(three, swarm, monkeypatch):
    caller, middle, called = three
    thief = await swarm.node()
    thief.transport.learn(middle.peer, middle.addresses)
    monkeypatch.setattr(Tunnels, "open", hang)
    assert (await place_call(caller, middle, called.peer, CallRequest(RELAY, TOKEN)))[0] == 200
    assert await websocket_status(thief, middle, TOKEN) == 404
    assert await websocket_status(caller, middle, make_token()) == 404
    assert await websocket_status(caller, middle, TOKEN) == 101
    assert await websocket_status(caller, middle, TOKEN) == 404


@pytest.mark.attack
async def test_a_refused_peer_loses_its_session(swarm, three, until):
    caller, middle, called = three
    only(caller, "relay")
    serving = middle.transport.rendezvous.relay
    assert await caller.transport.dial(called.peer)
    await until(lambda: called.events.ups)
    middle.banned.add(caller.peer)
    caller.transport.send(called.peer, b"hello")
    await until(lambda: called.events.downs)
    assert called.events.frames == []
    assert serving.sessions == 0


@pytest.mark.attack
async def test_a_stolen_token_only_breaks_the_connection(three, until):
    """The thief takes a peer's end at the relay but fails the end-to-end TLS."""
    caller, middle, called = three
    assert (await place_call(caller, middle, called.peer, CallRequest(RELAY, TOKEN)))[0] == 200
    reader, writer = await asyncio.open_connection("127.0.0.1", middle.transport.port)
    said = bytes(Preamble(PreambleKind.SPLICE, TOKEN))
    writer.write(said)
    assert await reader.readexactly(len(said)) == said
    writer.write(b"GET / HTTP/1.1\r\n\r\n")
    async with asyncio.timeout(20.0):
        assert b"HTTP" not in await reader.read()
    writer.transport.abort()
    assert called.events.ups == []


async def test_the_caller_receives_the_callees_reply():
    told = decode(msgspec.msgpack.encode([["1.2.3.4:5678"], "of a newer version"]), CallAccepted)
    assert told.addresses == ("1.2.3.4:5678",)
