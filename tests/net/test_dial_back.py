"""Dial-back targets only the requester's address, and only a delivered token counts."""

import asyncio
import socket
import ssl
import time
from datetime import timedelta
from functools import partial

import msgspec
import pytest

from p2ptrain.net.addresses import Address
from p2ptrain.net.channel.sockets import Sockets
from p2ptrain.net.reach import dial_back as module
from p2ptrain.net.reach.client import ask
from p2ptrain.net.reach.dial_back import (
    ASKED_MAX,
    DIAL_BACK_PATH,
    PENDING_MAX,
    TRIES_BURST,
    DialBack,
    DialBackOutcome,
    DialBackReply,
    DialBackRequest,
    DialBackResult,
    agreed,
    proven,
    reach,
)
from p2ptrain.net.routes import ConnectionPath
from p2ptrain.net.trust.certificates import wall_clock
from p2ptrain.protocol.types import PeerId

PEERS = [PeerId(bytes([number]) * 32) for number in range(4)]
HERE, THERE = Address("198.51.100.1", 5000), Address("203.0.113.9", 5000)
IPV6 = Address("2001:db8::9", 5000)


@pytest.fixture(autouse=True)
def patient(monkeypatch):
    """A busy computer must neither time out nor refill a rate limit."""
    monkeypatch.setattr(module, "TRY_S", 9.0)
    monkeypatch.setattr(module, "TRIES_PER_S", 0.001)


@pytest.fixture
def short_timeout(patient, monkeypatch):
    monkeypatch.setattr(module, "TRY_S", 1.0)


async def asked(node, other, port=None):
    node.transport.learn(other.peer, other.addresses)
    return await node.transport.dial_back.ask(node.transport, other.peer, port or node.transport.port)


async def told(node, other, body: bytes):
    """Send a raw dial-back request and return the reply."""
    node.transport.learn(other.peer, other.addresses)
    return await ask(node.transport, "POST", other.peer, DIAL_BACK_PATH, data=body, bytes_max=1000)


# -- what is found out -----------------------------------------------------------------------------


async def test_an_open_port_is_reached_and_proven(swarm):
    one, other = await swarm.pair()
    began, seen = time.monotonic(), await asked(one, other)
    assert (seen.outcome, seen.via) == (DialBackOutcome.REACHED, "127.0.0.1")
    assert seen.address == Address("127.0.0.1", one.transport.port)
    assert began - time.monotonic() - 0.05 < seen.offset_s < 0.05  # the reply's travel time counts


async def test_a_closed_port_is_refused(swarm, closed_port):
    one, other = await swarm.pair()
    assert (await asked(one, other, closed_port)).outcome is DialBackOutcome.REFUSED


async def test_a_port_that_swallows_everything_is_silent(swarm, short_timeout):
    one, other = await swarm.pair()
    with socket.create_server(("127.0.0.1", 0), backlog=0) as full:
        port = full.getsockname()[1]
        waiting = [socket.socket() for _ in range(4)]
        for each in waiting:
            each.setblocking(False)
            each.connect_ex(("127.0.0.1", port))
        assert (await asked(one, other, port)).outcome is DialBackOutcome.SILENT
        for each in waiting:
            each.close()


async def test_another_program_on_the_port_is_recognised(swarm):
    one, other = await swarm.pair()

    async def shop(reader, writer):
        await reader.read(100)
        writer.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        writer.close()

    async with await asyncio.start_server(shop, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        assert (await asked(one, other, port)).outcome is DialBackOutcome.NOT_TLS


async def test_a_silent_port_times_out(swarm, short_timeout):
    one, other = await swarm.pair()
    with socket.create_server(("127.0.0.1", 0)) as mute:
        assert (await asked(one, other, mute.getsockname()[1])).outcome is DialBackOutcome.NOT_TLS


async def test_another_member_at_the_port_is_a_stranger(swarm, other_swarm):
    one, other = await swarm.pair()
    third, foreigner = await swarm.node(), await other_swarm.node()
    assert (await asked(one, other, third.transport.port)).outcome is DialBackOutcome.STRANGER
    assert (await asked(one, other, foreigner.transport.port)).outcome is DialBackOutcome.STRANGER
    assert (await asked(one, other, other.transport.port)).outcome is DialBackOutcome.STRANGER


async def test_a_hangup_after_the_handshake_is_a_refusal(swarm, attacks):
    one, other = await swarm.pair()
    context = attacks.careless(ssl.PROTOCOL_TLS_SERVER, one.identity, one.membership)
    async with attacks.Impostor(context, b"HTTP/1.1 404 Not Found\r\n\r\n") as impostor:
        port = int(impostor.address.rpartition(":")[2])
        assert (await asked(one, other, port)).outcome is DialBackOutcome.TURNED_AWAY
        assert b"PUT /v3/dial-back" in impostor.heard


async def test_a_member_that_cannot_be_asked_gives_no_answer(swarm):
    one, other = await swarm.pair()
    addresses = other.addresses
    await other.transport.close()
    one.transport.learn(other.peer, addresses)
    seen = await one.transport.dial_back.ask(one.transport, other.peer, one.transport.port)
    assert seen == DialBackResult(other.peer, DialBackOutcome.NO_ANSWER)


async def test_clocks_are_compared(swarm, monkeypatch):
    one = await swarm.node()
    ahead = partial(DialBack, clock=lambda: wall_clock() + timedelta(hours=1))
    monkeypatch.setattr("p2ptrain.net.transport.DialBack", ahead)
    other = await swarm.node()
    began, seen = time.monotonic(), await asked(one, other)
    assert began - time.monotonic() - 0.05 < seen.offset_s - 3600 < 0.05


async def test_two_are_asked_and_no_more(swarm):
    one = await swarm.node()
    others = [await swarm.node() for _ in range(3)]
    for other in others:
        one.transport.learn(other.peer, other.addresses)
    peers = [other.peer for other in others]
    seen = await one.transport.dial_back.ask_some(one.transport, peers, one.transport.port)
    assert [(each.peer, each.outcome) for each in seen] == [
        (peer, DialBackOutcome.REACHED) for peer in peers[:ASKED_MAX]
    ]


# -- liars and attackers ---------------------------------------------------------------------------


class Liar:
    """Sends a fixed reply."""

    def __init__(self, *told: object) -> None:
        self.told = told

    async def answer(self, request):
        await request.read()
        return module.web.Response(body=msgspec.msgpack.encode(self.told))


async def lied_to(swarm, *said):
    one = await swarm.node()
    routes = [module.web.post(DIAL_BACK_PATH, Liar(*said).answer)]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(DialBack, "routes", lambda _: routes)
        liar = await swarm.node()
    return await asked(one, liar)


@pytest.mark.attack
async def test_reached_is_not_believed_without_proof(swarm):
    assert (await lied_to(swarm, "reached", "203.0.113.9:5000", 0)).outcome is DialBackOutcome.NO_ANSWER


@pytest.mark.attack
@pytest.mark.parametrize(
    "said",
    [
        (),
        ("a word of a later version",),
        ("silent", "not an address"),
        ("silent", "x" * 1000),
        ("silent", "", -1),
        ("silent", "", 1 << 60),
        (7,),
        ("y" * 300,),
    ],
)
async def test_any_answer_is_survived(swarm, said):
    seen = await lied_to(swarm, *said)
    assert seen.outcome in (DialBackOutcome.NO_ANSWER, DialBackOutcome.SILENT)
    assert seen.address is None


def test_an_address_needs_two_reports_or_no_contradiction():
    def named(*addresses):
        return agreed(
            DialBackResult(peer, DialBackOutcome.SILENT, one)
            for peer, one in zip(PEERS, addresses, strict=False)
        )

    assert named(HERE) == named(HERE, None) == named(HERE, HERE) == (HERE,)
    assert named(HERE, THERE) == named() == named(None) == ()
    assert named(HERE, IPV6) == (HERE, IPV6)


def test_an_address_is_proven_where_a_member_got_through():
    reached, silent = (
        DialBackResult(PEERS[0], DialBackOutcome.REACHED, HERE, HERE.host),
        DialBackResult(PEERS[1], DialBackOutcome.SILENT, HERE),
    )
    liar = DialBackResult(PEERS[1], DialBackOutcome.SILENT, THERE)
    assert proven([reached]) == proven([reached, silent]) == (HERE,)
    assert proven([silent]) == proven([reached, liar]) == proven([]) == ()


@pytest.mark.attack
async def test_a_token_counts_only_from_the_expected_peer(swarm, monkeypatch):
    one, other = await swarm.pair()
    third = await swarm.node()
    for forged in (
        lambda peer, address, token, *_: reach(peer, address, token, third.context),
        lambda peer, address, *_: reach(peer, address, bytes(16), other.context),
    ):
        monkeypatch.setattr(module, "reach", forged)
        result = await asked(one, other)
        assert (result.outcome, result.via) == (DialBackOutcome.TURNED_AWAY, "")


@pytest.mark.attack
async def test_relays_are_not_dialled_back_and_tokens_must_arrive_directly(swarm, monkeypatch):
    monkeypatch.setattr(module, "TRIES_BURST", 100)
    paths, real = {}, Sockets.path
    monkeypatch.setattr(Sockets, "path", lambda self, request: paths.get(request.method, real(self, request)))
    one, other = await swarm.pair()
    here = Address("127.0.0.1", one.transport.port)
    relayed = ConnectionPath("relay", here, PEERS[0])
    for path in (relayed, None):
        paths = {"POST": path}
        seen = await asked(one, other)
        assert (seen.outcome, seen.address) == (DialBackOutcome.UNSEEN, None)
    for path in (relayed, ConnectionPath("punched", here), ConnectionPath("reverse", here), None):
        paths = {"PUT": path}
        assert (await asked(one, other)).outcome is DialBackOutcome.TURNED_AWAY


@pytest.mark.attack
async def test_system_ports_are_never_dialled(swarm):
    one, other = await swarm.node(), await swarm.node(allow=lambda _: False)
    for port in (0, 22, 1023, 65536, -1):
        assert (await told(one, other, msgspec.msgpack.encode((port, bytes(16))))).status == 400, port


@pytest.mark.attack
async def test_malformed_requests_are_refused(swarm):
    one, other = await swarm.pair()
    for body in (b"", b"\xc1", bytes(1000), *map(msgspec.msgpack.encode, [(5000, b"short"), {"a": 1}])):
        assert (await told(one, other, body)).status == 400, body


@pytest.mark.attack
async def test_a_forbidden_address_is_not_dialled_back(swarm):
    one, other = await swarm.node(), await swarm.node(allow=lambda _: False)
    assert (await asked(one, other)).outcome is DialBackOutcome.FORBIDDEN


@pytest.mark.attack
async def test_dial_backs_are_rate_limited(swarm, closed_port):
    one, other = await swarm.pair()
    seen = [await asked(one, other, closed_port) for _ in range(TRIES_BURST + 2)]
    assert [each.outcome for each in seen] == [DialBackOutcome.REFUSED] * TRIES_BURST + [
        DialBackOutcome.BUSY
    ] * 2


@pytest.mark.attack
async def test_concurrent_dial_backs_are_limited(swarm, monkeypatch, until):
    monkeypatch.setattr(module, "TRIES_AT_ONCE", 2)
    other = await swarm.node()
    askers = [await swarm.node() for _ in range(4)]
    with socket.create_server(("127.0.0.1", 0)) as mute:
        port = mute.getsockname()[1]
        asking = [asyncio.create_task(asked(one, other, port)) for one in askers]
        await until(lambda: sum(task.done() for task in asking) >= 2)
    outcomes = sorted(each.outcome for each in await asyncio.gather(*asking))
    assert outcomes == [DialBackOutcome.BUSY] * 2 + [DialBackOutcome.NOT_TLS] * 2


@pytest.mark.attack
async def test_a_stranger_is_not_answered(swarm, reception, attacks):
    issuer = await reception.start()
    context = attacks.careless(ssl.PROTOCOL_TLS_CLIENT)
    body = msgspec.msgpack.encode(DialBackRequest(5000, bytes(16)))
    head = f"POST {DIAL_BACK_PATH} HTTP/1.1\r\nHost: x\r\nContent-Length: {len(body)}\r\n\r\n"
    answer = await attacks.exchange(
        issuer.transport.port, context, issuer.peer, head.encode() + body, b"\r\n"
    )
    assert answer.startswith(b"HTTP/1.1 401")


async def test_pending_requests_are_limited_and_released(swarm):
    one, other = await swarm.pair()
    for _ in range(2):
        results = await asyncio.gather(*(asked(one, other) for _ in range(PENDING_MAX + 1)))
        assert [result.address is not None for result in results] == [True] * PENDING_MAX + [False]
        assert results[-1].outcome is DialBackOutcome.BUSY


async def test_no_socket_is_left(swarm, monkeypatch, closed_port, short_timeout):
    one, other = await swarm.pair()
    made = []
    monkeypatch.setattr(module, "reach", lambda *args: reach(*args[:4], made.append))
    with socket.create_server(("127.0.0.1", 0)) as mute:
        await asked(one, other, mute.getsockname()[1])
    await asked(one, other, closed_port)
    await asked(one, other)
    await asyncio.sleep(0.05)
    assert [each.fileno() for each in made] == [-1, -1, -1]


# -- the bytes -------------------------------------------------------------------------------------


def test_the_bytes_are_as_documented_and_later_fields_are_skipped():
    assert msgspec.msgpack.encode(DialBackRequest(5000, bytes(16))) == bytes.fromhex("92cd1388c410") + bytes(
        16
    )
    later = msgspec.msgpack.encode(["silent", "198.51.100.1:5000", 1000, "a later field"])
    assert msgspec.msgpack.decode(later, type=DialBackReply) == DialBackReply("silent", str(HERE), 1000)
    assert len(max(DialBackOutcome, key=len)) < 40
