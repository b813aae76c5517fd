"""Upgrading relayed connections, and dialling known peers on demand."""

import asyncio
import random
import socket

import pytest

from p2ptrain.net.channel import link
from p2ptrain.net.channel.link import PENDING_DIALS_MAX, PENDING_FRAMES_MAX, REDIAL_AFTER_S, PendingFrames
from p2ptrain.net.reach import upgrades as reach_upgrades
from p2ptrain.net.reach.upgrades import JITTER, UPGRADE_EVERY_S, RelayUpgrader
from p2ptrain.protocol import limits
from p2ptrain.protocol.types import PeerId, peer_text
from tests.net.virtual import run

A, B = (PeerId(bytes([number]) * 32) for number in (1, 2))


async def relayed(swarm, until, **options):
    """Two nodes, connected through a third, the first having dialled."""
    one, two = await swarm.pair(**options)
    relay = await swarm.node()
    for node in (one, two):
        node.transport.learn(relay.peer, relay.addresses)
        node.transport.client.fallbacks[:] = [
            route for route in node.transport.client.fallbacks if route.name == "relay"
        ]
    two.transport.rendezvous.candidates = lambda: [relay.peer]
    two.transport.rendezvous.reservations.check_now()
    await until(lambda: two.transport.rendezvous.reservations.relays)
    assert await one.transport.dial(two.peer, [f"via:{peer_text(relay.peer)}"])
    await until(lambda: two.events.ups)
    for node, other in ((one, two), (two, one)):
        assert node.transport.path(other.peer) == f"relay through {peer_text(relay.peer)[:8]}"
    return one, two, relay


def direct(node, other) -> bool:
    return node.transport.path(other.peer).startswith("direct")


@pytest.mark.parametrize("by_caller", [True, False])
async def test_a_direct_connection_replaces_a_relayed_one(swarm, until, monkeypatch, by_caller):
    """No frame is lost or duplicated, no disconnect is reported, and the relay is released."""
    monkeypatch.setattr(link, "RETIRED_RELAY_S", 1.5)
    one, two, relay = await relayed(swarm, until)
    first, second = (one, two) if by_caller else (two, one)
    first.transport.learn(second.peer, second.addresses)
    for index in range(100):
        one.transport.send(two.peer, b"%d" % index)
        two.transport.send(one.peer, b"%d" % index)
        if index == 20:
            first.transport.address_changed()
        await asyncio.sleep(0.002)
    await until(lambda: direct(one, two) and direct(two, one))
    await until(lambda: not relay.transport.rendezvous.relay.sessions)
    for node, other in ((one, two), (two, one)):
        await until(lambda node=node: len(node.events.frames) >= 100)
        assert sorted(int(frame) for _, frame in node.events.frames) == list(range(100))
        assert (node.events.ups, node.events.downs) == ([other.peer], [])


async def test_both_sides_upgrade_at_once(swarm, until, monkeypatch):
    monkeypatch.setattr(link, "RETIRED_RELAY_S", 0.5)
    monkeypatch.setattr(link, "RETIRED_S", 0.5)
    one, two, _ = await relayed(swarm, until)
    for first, second in ((one, two), (two, one)):
        first.transport.learn(second.peer, second.addresses)
        first.transport.address_changed()
    await until(lambda: direct(one, two) and direct(two, one))
    await asyncio.sleep(0.8)
    for node, other in ((one, two), (two, one)):
        assert direct(node, other)
        assert (node.events.ups, node.events.downs) == ([other.peer], [])


async def test_a_relayed_connection_stays_where_there_is_nothing_better(swarm, until, closed_port):
    one, two, relay = await relayed(swarm, until)
    one.transport.learn(two.peer, [f"127.0.0.1:{closed_port}", f"via:{peer_text(relay.peer)}"])
    one.transport.address_changed()
    await asyncio.sleep(0.2)
    one.transport.send(two.peer, b"still here")
    await until(lambda: two.events.frames)
    assert not direct(one, two)
    assert (one.events.downs, two.events.downs) == ([], [])


async def test_relayed_weights_are_named_and_upgraded_beside_a_direct_link(swarm, until, monkeypatch):
    monkeypatch.setattr(reach_upgrades, "FIRST_UPGRADE_S", 600.0)
    one, two, relay = await relayed(swarm, until)
    monkeypatch.setattr(link, "RETIRED_RELAY_S", 0.1)
    two.transport.learn(one.peer, one.addresses)
    two.transport.address_changed()
    await until(lambda: direct(one, two) and not relay.transport.rendezvous.relay.sessions)
    await until(lambda: two.transport.rendezvous.reservations.relays)
    assert one.transport.relayed_peers() == two.transport.relayed_peers() == []

    async with one.transport.download(two.peer, "/alive"):  # it knows only the way through the relay
        pass
    assert direct(one, two)
    assert one.transport.weight_paths()[two.peer].relay == relay.peer
    assert two.transport.weight_paths()[one.peer].relay == relay.peer

    one.transport.learn(two.peer, two.addresses)
    one.transport._upgrades.try_now()
    await until(lambda: not one.transport.relayed_peers() and not two.transport.relayed_peers(), 60.0)


async def test_a_restart_is_distinguished_from_an_upgrade(swarm, until):
    one, two, _ = await relayed(swarm, until)
    twin = await swarm.node(one.identity, one.membership)
    assert await twin.dial(two)
    await until(lambda: len(two.events.ups) == 2)
    assert two.events.downs == [(one.peer, "replaced by a newer connection")]


@pytest.mark.parametrize("seed", range(3))
def test_upgrades_run_periodically_and_after_an_address_change(seed):
    tried: list[tuple[float, PeerId]] = []

    async def attempt(peer: PeerId) -> None:
        tried.append((asyncio.get_running_loop().time(), peer))

    async def watch() -> None:
        upgrades = RelayUpgrader(lambda: [A, B], attempt, random.Random(seed))
        task = asyncio.create_task(upgrades.run())
        await asyncio.sleep((1 + JITTER) * UPGRADE_EVERY_S + 1)
        assert [peer for _, peer in tried] == [A, B]
        assert abs(tried[0][0] - UPGRADE_EVERY_S) <= JITTER * UPGRADE_EVERY_S
        before = asyncio.get_running_loop().time()
        upgrades.try_now()
        await asyncio.sleep(1)
        assert tried[2:] == [(before, A), (before, B)]
        task.cancel()

    run(watch())


def test_a_change_during_an_upgrade_triggers_another():
    tried: list[float] = []

    async def attempt(_: PeerId) -> None:
        tried.append(asyncio.get_running_loop().time())
        await asyncio.sleep(8)

    async def watch() -> None:
        upgrades = RelayUpgrader(lambda: [A], attempt, random.Random(1))
        task = asyncio.create_task(upgrades.run())
        for _ in range(2):
            upgrades.try_now()
            await asyncio.sleep(5)
        task.cancel()

    run(watch())
    assert tried == [0, 8]


def test_not_all_are_tried_at_once(monkeypatch):
    monkeypatch.setattr(reach_upgrades, "UPGRADES_AT_ONCE", 2)
    now, most = 0, 0

    async def attempt(_: PeerId) -> None:
        nonlocal now, most
        now += 1
        most = max(most, now)
        await asyncio.sleep(1)
        now -= 1

    async def watch() -> None:
        upgrader = RelayUpgrader(
            lambda: [PeerId(bytes([n]) * 32) for n in range(9)], attempt, random.Random(1)
        )
        upgrader.try_now()
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(upgrader.run(), 10)

    run(watch())
    assert most == 2


# -- frames without a connection -------------------------------------------------------------------


async def test_a_frame_to_a_known_peer_dials_it(swarm, until):
    one, two = await swarm.pair()
    one.transport.learn(two.peer, two.addresses)
    for index in range(3):
        one.transport.send(two.peer, b"%d" % index)
    await until(lambda: len(two.events.frames) == 3)
    assert [frame for _, frame in two.events.frames] == [b"0", b"1", b"2"]
    assert one.events.ups == [two.peer]


async def test_a_frame_waits_for_a_dial_of_the_other_side_too(swarm, until):
    one, two = await swarm.pair()
    with socket.create_server(("127.0.0.1", 0)) as silent:
        one.transport.learn(two.peer, [f"127.0.0.1:{silent.getsockname()[1]}"])
        one.transport.send(two.peer, b"x")
        assert await two.dial(one)
        await until(lambda: two.events.frames)


async def test_a_frame_to_an_unknown_peer_is_dropped(swarm):
    one, two = await swarm.pair()
    one.transport.send(two.peer, b"x")
    await asyncio.sleep(0.05)
    assert (one.events.ups, one.events.downs) == ([], [])


async def test_a_frame_does_not_redial_right_after_a_failure(swarm, until, closed_port):
    one, two = await swarm.pair()
    one.transport.learn(two.peer, [f"127.0.0.1:{closed_port}"])
    one.transport.send(two.peer, b"x")
    await until(lambda: one.events.downs)
    one.transport.send(two.peer, b"y")
    await asyncio.sleep(0.05)
    assert len(one.events.downs) == 1
    assert one.transport.traffic.of(two.peer).dropped == 2
    assert await one.dial(two)


async def test_a_new_address_ends_the_wait_after_a_failure(swarm, until, closed_port):
    one, two = await swarm.pair()
    assert not await one.transport.dial(two.peer, [f"127.0.0.1:{closed_port}"])
    one.transport.learn(two.peer, two.addresses)
    one.transport.send(two.peer, b"x")
    await until(lambda: two.events.frames)


def test_pending_frames_are_limited():
    frames = PendingFrames()
    for index in range(2 * PENDING_FRAMES_MAX):
        assert frames.put(A, b"%d" % index, 0.0)
    assert list(frames.pop(A)) == [
        b"%d" % index for index in range(PENDING_FRAMES_MAX, 2 * PENDING_FRAMES_MAX)
    ]
    assert not frames.pop(A)
    for number in range(2 * PENDING_DIALS_MAX):
        assert frames.put(PeerId(number.to_bytes(32)), b"x", 0.0) == (number < PENDING_DIALS_MAX)


def test_failed_dials_are_remembered_for_a_while(monkeypatch):
    monkeypatch.setattr(limits, "PEERS_MAX", 5)
    frames = PendingFrames()
    assert frames.put(A, b"x", 10.0)
    assert frames.give_up(A, 10.0) == 1
    assert not frames.put(A, b"x", 10.0 + REDIAL_AFTER_S - 1)
    assert frames.put(A, b"x", 10.0 + REDIAL_AFTER_S)
    frames.give_up(A, 50.0)
    frames.pop(A)
    assert frames.put(A, b"x", 50.0)
    for number in range(9):
        frames.give_up(PeerId(number.to_bytes(32)), 60.0)
    assert sum(not frames.put(PeerId(number.to_bytes(32)), b"x", 60.0) for number in range(9)) == 5
