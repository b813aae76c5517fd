"""Two peers that cannot dial each other talk through a third, which learns nothing and can change nothing."""

import asyncio
import itertools
import random
import re
import socket

import aiohttp
import pytest

from p2ptrain.net.blobs.fetch import fetch
from p2ptrain.net.channel import server
from p2ptrain.net.reach import client
from p2ptrain.net.relay import server as relay
from p2ptrain.net.relay.protocol import SPLICE_PIECE_BYTES
from p2ptrain.net.relay.server import RelayLimits
from p2ptrain.net.routes import RouteName
from p2ptrain.protocol.errors import UnreachableError
from p2ptrain.protocol.limits import MESH_PEERS_MAX
from p2ptrain.protocol.types import hash_blob, peer_text, short

pytestmark = pytest.mark.usefixtures("small_chunks")

MARKER = b"the loss is 0.25, the secret marker"


def via(*relays) -> list[str]:
    return [f"via:{peer_text(one.peer)}" for one in relays]


def only(node, *names: RouteName) -> None:
    """Restrict a node to these routes."""
    routes = node.transport.client.fallbacks
    routes[:] = [route for route in routes if route.name in names]


def by_websocket(node) -> None:
    """Force a node to tunnel through WebSockets."""
    node.transport.client.where = lambda _: None


async def wait_at(node, *relays, until) -> None:
    """Make reservations at these relays."""
    for one in relays:
        node.transport.learn(one.peer, one.addresses)
    node.transport.rendezvous.candidates = lambda: [one.peer for one in relays]
    node.transport.rendezvous.reservations.check_now()
    await until(lambda: len(node.transport.rendezvous.reservations.relays) == min(2, len(relays)))


@pytest.fixture
async def three(swarm, until, tmp_path):
    """A caller, a relay, and a callee with a folder of blobs."""
    (tmp_path / "theirs").mkdir()
    caller, middle = await swarm.node(), await swarm.node()
    called = await swarm.node(blobs=tmp_path / "theirs")
    await wait_at(called, middle, until=until)
    only(caller, "relay")
    caller.transport.learn(middle.peer, middle.addresses)
    caller.transport.learn(called.peer, via(middle))
    return caller, middle, called


def blob_of(tmp_path, size: int):
    data = random.Random(size).randbytes(size - len(MARKER)) + MARKER
    blob = hash_blob(data)
    (tmp_path / "theirs" / blob).write_bytes(data)
    return blob


class Tap:
    """A relay that records traffic and can tamper with it.

    It flips a bit at offset `flip_at`, and silently stops forwarding at offset `stop_at`.
    """

    def __init__(self, flip_at: int = -1, stop_at: int = -1) -> None:
        self.seen = bytearray()
        self._flip_at, self._stop_at = flip_at, stop_at

    async def splice(self, one, two, pay, idle_s, piece_bytes) -> None:
        async with asyncio.timeout(idle_s), asyncio.TaskGroup() as both:
            both.create_task(self._copy(one, two))
            both.create_task(self._copy(two, one))

    async def _copy(self, source, sink) -> None:
        loop = asyncio.get_running_loop()
        while piece := bytearray(await loop.sock_recv(source, 1 << 16)):
            before = len(self.seen)
            self.seen += piece
            if before <= self._flip_at < len(self.seen):
                piece[self._flip_at - before] ^= 4
            if 0 <= self._stop_at < len(self.seen):
                await asyncio.sleep(3600)
            await loop.sock_sendall(sink, piece)
        sink.shutdown(socket.SHUT_RDWR)


KINDS = list(itertools.product((False, True), repeat=2))


@pytest.mark.asyncio(loop_factories=("asyncio", "uvloop"))
@pytest.mark.parametrize("websockets", KINDS, ids=["splices", "caller splices", "called splices", "neither"])
async def test_messages_and_weights_travel_through_a_relay(three, until, tmp_path, websockets):
    caller, middle, called = three
    for node, forced in zip((called, caller), websockets, strict=True):
        if forced:
            by_websocket(node)
    assert await caller.transport.dial(called.peer)
    await until(lambda: called.events.ups == [caller.peer])
    for one, other in ((caller, called), (called, caller)):
        assert one.transport.path(other.peer) == f"relay through {short(middle.peer)}"
        one.transport.send(other.peer, b"hello")
    await until(lambda: caller.events.frames and called.events.frames)
    blob = blob_of(tmp_path, 600_000)
    await fetch(caller.transport, called.peer, blob, 600_000, tmp_path, 20.0)
    assert MARKER in (tmp_path / blob).read_bytes()
    assert middle.transport.rendezvous.relay.carried_bytes > 600_000
    caller.transport.hangup(called.peer, "done")
    await until(lambda: called.events.downs)


@pytest.mark.asyncio(loop_factories=("asyncio", "uvloop"))
@pytest.mark.parametrize("forced", [False, True], ids=["splices", "by WebSocket"])
async def test_a_relay_reaches_its_own_guests(three, until, tmp_path, forced):
    """If only one of two peers is reachable, it can still download from the other."""
    _, middle, called = three
    if forced:
        by_websocket(called)
    middle.transport.learn(called.peer, via(middle))
    blob = blob_of(tmp_path, 600_000)
    await fetch(middle.transport, called.peer, blob, 600_000, tmp_path, 20.0)
    assert await middle.transport.dial(called.peer)
    await until(lambda: called.events.ups == [middle.peer])
    for one, other in ((middle, called), (called, middle)):
        assert one.transport.path(other.peer).startswith("reverse")
    assert middle.transport.rendezvous.relay.carried_bytes == 0


async def test_a_whole_mesh_fits_through_one_relay_where_only_https_gets_through(three, swarm, until):
    """Every tunnel and every call then takes a connection to the relay."""
    caller, middle, called = three
    by_websocket(caller)
    others = [called, *[await swarm.node() for _ in range(MESH_PEERS_MAX - 2)]]
    for node in others[1:]:
        await wait_at(node, middle, until=until)
        caller.transport.learn(node.peer, via(middle))
    assert await caller.dial(middle)
    assert all([await caller.transport.dial(node.peer) for node in others])


async def test_a_full_relay_stays_reachable(three, swarm, until, monkeypatch):
    """Sessions have a separate limit, since their ends take half of a node's connections."""
    caller, middle, called = three
    assert await caller.transport.dial(called.peer)
    await until(lambda: called.events.ups)
    monkeypatch.setattr(server, "CONNECTIONS_MAX", 4)  # the reservation, the call and the two ends
    assert await (await swarm.node()).dial(middle)


async def test_a_relay_sees_nothing(three, until, tmp_path, monkeypatch):
    caller, _, called = three
    tap = Tap()
    monkeypatch.setattr(relay, "splice", tap.splice)
    assert await caller.transport.dial(called.peer)
    called_first = asyncio.create_task(until(lambda: called.events.frames))
    caller.transport.send(called.peer, MARKER)
    await called_first
    blob = blob_of(tmp_path, 400_000)
    await fetch(caller.transport, called.peer, blob, 400_000, tmp_path, 20.0)
    assert len(tap.seen) > 400_000
    # Four given bytes would occur by chance in this much ciphertext, in one run of 10,000.
    for secret in (MARKER, b"HTTP/1.1", blob.encode(), called.membership.leaf, caller.membership.leaf):
        assert secret not in tap.seen


@pytest.mark.attack
@pytest.mark.parametrize("at", [3, 600, 300_000], ids=["greeting", "certificates", "weights"])
async def test_a_changed_bit_ends_the_connection(three, tmp_path, monkeypatch, at):
    caller, _, called = three
    monkeypatch.setattr(relay, "splice", Tap(flip_at=at).splice)
    if at == 3:  # the record's length: with some versions of OpenSSL it grows, and only the timeout ends it
        monkeypatch.setattr("p2ptrain.net.channel.server.HANDSHAKE_S", 2.0)
    blob = blob_of(tmp_path, 600_000)
    with pytest.raises((aiohttp.ClientError, OSError)):
        async with caller.transport.get(called.peer, f"/blob/{blob}") as answer:
            await answer.read()


@pytest.mark.attack
async def test_a_relay_cannot_redirect_a_call_to_another_peer(three, swarm, until):
    """Neither as the peer that is called, nor by serving the call itself."""
    caller, middle, called = three
    other = await swarm.node()
    await wait_at(other, middle, until=until)
    guests = middle.transport.rendezvous.relay._guests
    guests[called.peer], guests[other.peer] = guests[other.peer], guests[called.peer]
    session = middle.transport.rendezvous.relay._open
    middle.transport.rendezvous.relay._open = lambda one, _, token: session(one, other.peer, token)
    assert not await caller.transport.dial(called.peer)
    assert "not the expected peer" in caller.events.downs[0][1]
    assert other.events.ups == []


async def test_a_transfer_resumes_through_another_relay(swarm, three, until, tmp_path, monkeypatch):
    monkeypatch.setattr("p2ptrain.net.relay.client.RELAY_STAGGER_S", 20.0)
    caller, first, called = three
    second = await swarm.node()
    caller.transport.learn(second.peer, second.addresses)
    caller.transport.learn(called.peer, via(first, second))
    await wait_at(called, first, second, until=until)
    monkeypatch.setattr(called.transport.bandwidth.up, "bytes_per_s", 1_000_000)
    blob = blob_of(tmp_path, 1_200_000)
    download = asyncio.create_task(fetch(caller.transport, called.peer, blob, 1_200_000, tmp_path, 20.0))
    await until(lambda: caller.transport.traffic.total.blobs_down > 200_000)
    assert first.transport.rendezvous.relay.carried_bytes > 200_000
    await first.transport.close()
    await download
    assert second.transport.rendezvous.relay.carried_bytes > 200_000
    assert caller.transport.traffic.total.blobs_down < 1.5 * 1_200_000


@pytest.mark.parametrize("websockets", [False, True], ids=["spliced", "by WebSocket"])
async def test_a_silent_relay_times_out(swarm, three, tmp_path, monkeypatch, websockets):
    """As in a power cut, the connection is not even closed."""
    caller, _, called = three
    if websockets:
        by_websocket(caller)
        by_websocket(called)
    monkeypatch.setattr(relay, "splice", Tap(stop_at=200_000).splice)
    monkeypatch.setattr(client, "GET_TIMEOUT", aiohttp.ClientTimeout(total=None, connect=8.0, sock_read=0.3))
    blob = blob_of(tmp_path, 1_200_000)
    with pytest.raises(UnreachableError):
        await fetch(caller.transport, called.peer, blob, 1_200_000, tmp_path, 1.5)
    async with asyncio.timeout(20.0):
        await swarm.close()


async def test_a_relay_keeps_to_its_limits(swarm, until, tmp_path):
    (tmp_path / "theirs").mkdir()
    caller, middle = await swarm.node(), await swarm.node(relay=RelayLimits(bytes_a_day=2e5))
    called = await swarm.node(blobs=tmp_path / "theirs")
    await wait_at(called, middle, until=until)
    only(caller, "relay")
    caller.transport.learn(middle.peer, middle.addresses)
    caller.transport.learn(called.peer, via(middle))
    blob = blob_of(tmp_path, 600_000)
    with pytest.raises((aiohttp.ClientError, OSError)):
        async with caller.transport.get(called.peer, f"/blob/{blob}") as answer:
            await answer.read()
    assert not await caller.transport.dial(called.peer)
    assert re.search("used up its traffic", caller.events.downs[-1][1])
    assert caller.transport.rendezvous.caller.spent_relay == middle.peer
    assert 200_000 <= middle.transport.rendezvous.relay.carried_bytes < 200_000 + SPLICE_PIECE_BYTES
