"""Transports on real sockets: frames, duplicate connections, disconnects and floods."""

import asyncio
from unittest.mock import Mock

import msgspec
import pytest

from p2ptrain.net import transport
from p2ptrain.net.channel import link as links
from p2ptrain.net.channel.traffic import TrafficMeter
from p2ptrain.net.trust.authority import LEAF_LIFE
from p2ptrain.net.trust.certificates import wall_clock
from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import LocalProtocolError, Offence
from p2ptrain.protocol.types import PeerId


def dialler(node, other) -> PeerId:
    """Return which end dialled the current connection."""
    return (
        node.peer if node.transport.path_to(other.peer).address.port == other.transport.port else other.peer
    )


def raw_link(node, other):
    """Open a message connection that the test writes to directly."""
    node.transport.learn(other.peer, other.addresses)
    return node.transport.client.websocket(other.peer, transport.WS_PATH, 1024)


async def connected(swarm, until, **options):
    one, two = await swarm.pair(**options)
    assert await one.dial(two)
    await until(lambda: two.events.ups)
    return one, two


async def test_frames_go_both_ways(swarm, until):
    one, two = await connected(swarm, until)
    one.transport.send(two.peer, b"to two")
    two.transport.send(one.peer, b"to one!")
    await until(lambda: one.events.frames and two.events.frames)
    assert two.events.frames == [(one.peer, b"to two")]
    assert one.events.frames == [(two.peer, b"to one!")]
    assert (one.events.ups, two.events.ups) == ([two.peer], [one.peer])
    counted = one.transport.traffic.of(two.peer)
    assert (counted.messages_up, counted.messages_down) == (6, 7)
    assert one.transport.path(two.peer) == f"direct 127.0.0.1 port {two.transport.port}"


async def test_the_largest_frame(swarm, until):
    one, two = await connected(swarm, until)
    largest = bytes(limits.FRAME_BYTES_MAX)
    one.transport.send(two.peer, largest)
    two.transport.send(one.peer, largest)
    await until(lambda: one.events.frames and two.events.frames)
    with pytest.raises(LocalProtocolError, match="131073 bytes"):
        one.transport.send(two.peer, largest + b"x")


async def test_order_is_kept(swarm, until):
    one, two = await connected(swarm, until)
    for index in range(200):
        one.transport.send(two.peer, index.to_bytes(2))
    await until(lambda: len(two.events.frames) == 200)
    assert [frame for _, frame in two.events.frames] == [index.to_bytes(2) for index in range(200)]


@pytest.mark.parametrize("swapped", [False, True])
async def test_simultaneous_dials_leave_one_connection(swarm, until, monkeypatch, swapped):
    """Nothing is lost or reported twice, and both ends keep the same connection."""
    monkeypatch.setattr(links, "RETIRED_S", 0.05)
    one, two = await swarm.pair()
    if swapped:
        one, two = two, one
    assert await asyncio.gather(one.dial(two), two.dial(one)) == [True, True]
    for index in range(20):
        one.transport.send(two.peer, b"%d" % index)
        two.transport.send(one.peer, b"%d" % index)
        await asyncio.sleep(0.002)
    await until(lambda: len(one.events.frames) >= 20 and len(two.events.frames) >= 20)
    await asyncio.sleep(0.1)
    smaller = min(one.peer, two.peer)
    for node, other in ((one, two), (two, one)):
        assert node.events.ups == [other.peer]
        assert node.events.downs == []
        assert sorted(int(frame) for _, frame in node.events.frames) == list(range(20))
        assert dialler(node, other) == smaller


async def test_all_peers_dial_each_other(swarm, until, monkeypatch):
    monkeypatch.setattr(links, "RETIRED_S", 0.05)
    nodes = [await swarm.node() for _ in range(6)]
    pairs = [(one, two) for one in nodes for two in nodes if one is not two]
    assert all(await asyncio.gather(*(one.dial(two) for one, two in pairs)))
    await asyncio.sleep(0.2)
    for node in nodes:
        others = {other.peer for other in nodes if other is not node}
        assert set(node.events.ups) == others
        assert len(node.events.ups) == len(others)
        assert node.events.downs == []
        for other in set(nodes) - {node}:
            assert dialler(node, other) == min(node.peer, other.peer)


async def test_concurrent_dials_share_one_connection(swarm, until):
    one, two = await swarm.pair()
    assert all(await asyncio.gather(*(one.dial(two) for _ in range(5))))
    assert await one.dial(two)
    await until(lambda: two.events.ups)
    await asyncio.sleep(0.02)
    assert (one.events.ups, two.events.ups) == ([two.peer], [one.peer])


async def test_a_new_dial_replaces_the_connection(swarm, until):
    """A restarted peer has no use for its old connection."""
    one, two = await connected(swarm, until)
    twin = await swarm.node(one.identity, one.membership)
    assert await twin.dial(two)
    await until(lambda: len(two.events.ups) == 2)
    assert two.events.downs == [(one.peer, links.REPLACED)]
    two.transport.send(one.peer, b"to the newer")
    await until(lambda: twin.events.frames)
    await until(lambda: one.events.downs)


async def test_an_address_that_is_wrong(swarm, closed_port):
    one, two = await swarm.pair()
    third = await swarm.node()
    assert not await one.transport.dial(two.peer, [f"127.0.0.1:{closed_port}"])
    assert not await one.transport.dial(two.peer, third.addresses)
    refused, impostor = (reason for _, reason in one.events.downs)
    assert "refused" in refused
    assert "not the expected peer" in impostor
    assert await one.transport.dial(two.peer, [*third.addresses, f"127.0.0.1:{closed_port}", *two.addresses])


@pytest.mark.attack
@pytest.mark.parametrize("address", ["0.0.0.0:{port}", "localhost:{port}", "127.0.0.1", ""])
async def test_addresses_that_are_never_dialled(swarm, address):
    one, two = await swarm.pair()
    assert not await one.transport.dial(two.peer, [address.format(port=two.transport.port)])
    assert one.events.downs == [(two.peer, "no address is known")]


# -- ends ------------------------------------------------------------------------------------------


@pytest.mark.parametrize("by_dialler", [True, False])
async def test_a_hangup_is_reported_to_both(swarm, until, by_dialler):
    one, two = await connected(swarm, until)
    if not by_dialler:
        one, two = two, one
    one.transport.send(two.peer, b"last words")
    one.transport.hangup(two.peer, "enough: \x1b[2J é")
    assert one.transport.connected == []
    assert one.events.downs == []
    await until(lambda: one.events.downs and two.events.downs)
    assert two.events.frames == [(one.peer, b"last words")]
    assert one.events.downs == [(two.peer, "enough: \x1b[2J é")]
    assert two.events.downs == [(one.peer, "the peer closed the connection: enough: ·[2J ?")]
    assert await two.dial(one)
    await until(lambda: len(one.events.ups) == 2)


async def test_hangup_does_not_depend_on_the_other_side(swarm, attacks, until, monkeypatch):
    monkeypatch.setattr(links, "CLOSE_S", 0.05)
    one, two = await swarm.pair()
    async with attacks.Wire(two.transport.port) as wire:
        assert await one.transport.dial(two.peer, [wire.address])
        wire.stuck = True
        for _ in range(limits.OUTBOX_FRAMES_MAX):
            one.transport.send(two.peer, bytes(limits.FRAME_BYTES_MAX))
        await asyncio.sleep(0.1)
        one.transport.hangup(two.peer, "enough")
        await until(lambda: one.events.downs)
    assert one.events.downs == [(two.peer, "enough")]


async def test_close_flushes_the_outbox(swarm, until):
    one, two = await connected(swarm, until)
    for _ in range(100):
        one.transport.send(two.peer, bytes(1000))
    await one.transport.close("switched off")
    await until(lambda: two.events.downs)
    assert len(two.events.frames) == 100
    assert two.events.downs == [(one.peer, "the peer closed the connection: switched off")]


async def test_connections_close_in_the_order_they_were_made() -> None:
    """Otherwise the seeds of `tests/whole` would not be reproducible."""
    closed = []

    class FakeLink:
        def __init__(self, number: int) -> None:
            self.peer = PeerId(bytes([number]))
            self.ended = asyncio.Event()

        async def run(self, _: object) -> str:
            await self.ended.wait()
            return "ended"

        def close(self, *_: object) -> None:
            closed.append(self.peer[0])
            self.ended.set()

    pool = links.LinkPool(Mock(), TrafficMeter())
    for number in range(40):
        pool.begin(FakeLink(number))
    await asyncio.sleep(0)
    await pool.close("", 1.0)
    assert closed == list(range(40))


async def test_a_killed_peer_is_noticed_at_once(swarm, attacks, until):
    one, two = await swarm.pair()
    async with attacks.Wire(two.transport.port) as wire:
        assert await one.transport.dial(two.peer, [wire.address])
        await until(lambda: two.events.ups)
        wire.cut()
        await until(lambda: one.events.downs and two.events.downs)
    assert one.events.downs == [(two.peer, "the connection was lost")]


async def test_a_silent_peer_is_noticed(swarm, attacks, until):
    """As with a pulled cable, only the heartbeat can detect it."""
    one, two = await swarm.pair(heartbeat_s=0.05)
    async with attacks.Wire(two.transport.port) as wire:
        assert await one.transport.dial(two.peer, [wire.address])
        await until(lambda: two.events.ups)
        wire.silent = True
        await until(lambda: one.events.downs and two.events.downs)
    assert one.events.downs == [(two.peer, "the peer stopped answering")]
    assert two.events.downs == [(one.peer, "the peer stopped answering")]


async def test_a_quiet_peer_is_kept(swarm, until):
    one, two = await connected(swarm, until, heartbeat_s=0.2)
    await asyncio.sleep(0.3)
    assert (one.events.downs, two.events.downs) == ([], [])


async def test_the_handshake_compares_swarm_states(swarm, until):
    one, two = await swarm.pair()
    one.transport.state_name = two.transport.state_name = lambda: "old"
    assert await one.dial(two)
    await until(lambda: two.events.ups)
    assert one.transport.agrees(two.peer)
    assert two.transport.agrees(one.peer)
    one.transport.state_name = lambda: "new"
    assert not one.transport.agrees(two.peer)
    one.transport.hangup(two.peer, "again")
    await until(lambda: two.events.downs)
    assert await one.dial(two)
    await until(lambda: len(two.events.ups) == 2)
    assert not one.transport.agrees(two.peer)
    assert not two.transport.agrees(one.peer)


async def test_a_refused_peer_is_cut_off_from_blobs_too(swarm, tmp_path, until):
    banned: set[PeerId] = set()
    one = await swarm.node(blobs=tmp_path, refused=banned.__contains__)
    two = await swarm.node()
    two.transport.learn(one.peer, one.addresses)
    async with two.transport.get(one.peer, "/blob/" + "0" * 64) as answer:
        assert answer.status == 404
    banned.add(two.peer)
    async with two.transport.get(one.peer, "/blob/" + "0" * 64) as answer:
        assert answer.status == 403


async def test_a_renewed_membership_is_shown(swarm, until):
    one, two = await swarm.pair()
    renewed = swarm.certify(one.identity, slot=9)
    one.transport.renew(renewed)
    async with raw_link(two, one) as websocket:
        shown = websocket.get_extra_info("ssl_object").getpeercert(True)
    assert shown == renewed.leaf


async def test_an_expired_certificate_forces_a_new_handshake(swarm, until, monkeypatch):
    one, two = await connected(swarm, until, heartbeat_s=0.1)
    with monkeypatch.context() as later:
        later.setattr(links, "wall_clock", lambda: wall_clock() + LEAF_LIFE)
        await until(lambda: one.events.downs and two.events.downs)
    assert links.EXPIRED in one.events.downs[0][1]
    assert await one.dial(two)
    await until(lambda: len(two.events.ups) == 2)


# -- bounds ----------------------------------------------------------------------------------------


@pytest.mark.attack
async def test_an_oversized_frame_is_charged(swarm, until):
    one, two = await swarm.pair()
    async with raw_link(one, two) as websocket:
        await websocket.send_bytes(bytes(limits.FRAME_BYTES_MAX + 1))
    await until(lambda: two.events.downs)
    assert two.events.offences == [(one.peer, Offence.OVERSIZED)]
    assert two.events.frames == []


@pytest.mark.attack
async def test_text_is_charged(swarm, until):
    one, two = await swarm.pair()
    async with raw_link(one, two) as websocket:
        await websocket.send_str("hello")
    await until(lambda: two.events.downs)
    assert two.events.offences == [(one.peer, Offence.MALFORMED)]


@pytest.mark.attack
async def test_garbage_is_charged(swarm, attacks, until):
    one, two = await swarm.pair()
    await attacks.exchange(two.transport.port, one.context, two.peer, attacks.REQUESTS + b"\xff" * 50)
    await until(lambda: two.events.downs)
    assert two.events.offences == [(one.peer, Offence.MALFORMED)]


@pytest.mark.attack
@pytest.mark.parametrize("what", ["frames", "pings"])
async def test_a_flood_is_charged(swarm, until, monkeypatch, what):
    monkeypatch.setattr(links, "FRAMES_BURST", 100)
    monkeypatch.setattr(links, "FRAMES_PER_S", 1)  # a busy computer sends slowly
    one, two = await swarm.pair()
    async with raw_link(one, two) as websocket:
        for _ in range(110):
            await (websocket.ping() if what == "pings" else websocket.send_bytes(b"x"))
    await until(lambda: two.events.downs)
    assert two.events.offences == [(one.peer, Offence.FLOODING)]
    assert len(two.events.frames) <= 100


async def test_what_piles_up_during_a_sleep_is_no_flood(swarm, until, monkeypatch):
    monkeypatch.setattr(links, "FRAMES_BURST", 10)
    one, two = await swarm.pair()
    async with raw_link(one, two) as websocket:
        await asyncio.sleep(100 / links.FRAMES_PER_S)
        for _ in range(50):
            await websocket.send_bytes(b"x")
        await until(lambda: len(two.events.frames) == 50)
    assert two.events.offences == []


async def test_the_outbox_is_bounded(swarm, until):
    one, two = await connected(swarm, until)
    for index in range(1000):
        one.transport.send(two.peer, index.to_bytes(2))
    dropped = 1000 - limits.OUTBOX_FRAMES_MAX
    assert one.transport.traffic.of(two.peer).dropped == dropped
    await until(lambda: len(two.events.frames) == limits.OUTBOX_FRAMES_MAX)
    assert two.events.frames[0][1] == dropped.to_bytes(2)


async def test_connecting_again_and_again_is_limited(swarm, until, monkeypatch):
    monkeypatch.setattr(transport, "ACCEPTS_BURST", 3)
    monkeypatch.setattr(transport, "ACCEPTS_PER_S", 0.001)
    one, two = await swarm.pair()
    outcomes = []
    for _ in range(4):
        outcomes.append(await one.dial(two))
        one.transport.hangup(two.peer, "again")
        await until(lambda: len(one.events.downs) == len(outcomes))
    assert outcomes == [True, True, True, False]


async def test_close_at_once_after_start(swarm):
    node = await swarm.node()
    await node.transport.close()
    await node.transport.close()


async def test_a_failed_dial_is_ignored_if_the_peer_connected_meanwhile(swarm, until, monkeypatch):
    one, two = await swarm.pair()
    connect = one.transport.client.connect

    async def fail(*_, **__) -> None:
        monkeypatch.setattr(one.transport.client, "connect", connect)
        await two.dial(one)
        await until(lambda: one.events.ups)
        raise ConnectionError

    monkeypatch.setattr(one.transport.client, "connect", fail)
    assert await one.dial(two)
    two.transport.hangup(one.peer, "not needed now")
    await until(lambda: one.events.downs)
    one.transport.send(two.peer, b"needed again")
    await until(lambda: two.events.frames)


async def test_a_dial_reuses_no_idle_connection(swarm, until):
    """After an address change they are dead, which would go unnoticed for a whole dial."""
    one, two = await swarm.pair()
    one.transport.learn(two.peer, two.addresses)
    async with one.transport.get(two.peer, "/where") as answer:
        unused = msgspec.msgpack.decode(await answer.read())[0]
    assert await one.dial(two)
    await until(lambda: two.events.ups)
    assert unused not in ("", str(two.transport.path_to(one.peer).address))
