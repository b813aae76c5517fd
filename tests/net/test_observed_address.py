"""Observing this node's external address and detecting a symmetric NAT."""

import asyncio
import socket

import pytest
from aiohttp import web

from p2ptrain.net.addresses import Address
from p2ptrain.net.reach import observed_address
from p2ptrain.net.reach.client import ask
from p2ptrain.net.reach.hole_punching import bound
from p2ptrain.net.reach.observed_address import WHERE_PATH, ObservedAddress, WhereReply
from p2ptrain.protocol.errors import UnreachableError
from p2ptrain.protocol.messages import decode
from p2ptrain.protocol.types import peer_text


async def seen_by(swarm, *others, **options):
    """Return a new node and its address as observed by `others`."""
    node = await swarm.node(**options)
    for other in others:
        node.transport.learn(other.peer, other.addresses)
    node.transport.rendezvous.candidates = lambda: [other.peer for other in others]
    return node, await node.transport.observer.observe()


def symmetric(monkeypatch) -> None:
    """Every connection comes from another port, as behind such a router."""

    def elsewhere(here: Address, there: Address) -> socket.socket:
        return bound(Address(here.host, 0), there)

    monkeypatch.setattr(observed_address, "bound", elsewhere)


def renumbering(monkeypatch) -> dict[int, int]:
    """Each port has one other for all destinations. Return which."""
    outer: dict[int, int] = {}

    def mapped(here: Address, there: Address) -> socket.socket:
        made = bound(Address(here.host, outer.get(here.port, 0)), there)
        outer[here.port] = made.getsockname()[1]
        return made

    monkeypatch.setattr(observed_address, "bound", mapped)
    return outer


async def test_two_observers_agree(swarm):
    node, seen = await seen_by(swarm, await swarm.node(), await swarm.node())
    assert seen == ObservedAddress(Address("127.0.0.1", seen.outer.port), symmetric=False, keeps_ports=True)
    assert seen.outer.port != node.transport.port


async def test_a_router_that_keeps_ports_is_asked_about_only_once(swarm):
    observer = await swarm.node()
    node, seen = await seen_by(swarm, observer)
    assert (seen.symmetric, seen.keeps_ports) == (None, True)
    assert (await node.transport.observer._cached()).outer
    await observer.transport.close()
    async with node.transport.observer.open_port() as one, node.transport.observer.open_port() as other:
        assert (one.outer, other.outer) == (one.here, other.here)
        assert one.here != other.here


async def test_a_router_that_changes_ports_is_asked_about_each(swarm, monkeypatch):
    """An observer with two ports counts twice."""
    outer = renumbering(monkeypatch)
    node, seen = await seen_by(swarm, await swarm.node(second=True))
    assert (seen.symmetric, seen.keeps_ports) == (False, False)
    async with node.transport.observer.open_port() as port:
        assert port.outer.port == outer[port.here.port] != port.here.port


async def test_a_symmetric_router_is_noticed_and_nothing_is_promised(swarm, monkeypatch):
    symmetric(monkeypatch)
    node, seen = await seen_by(swarm, await swarm.node(second=True))
    assert seen.symmetric
    async with node.transport.observer.open_port() as port:
        assert port.is_symmetric


async def test_no_observer_replies(swarm):
    node, seen = await seen_by(swarm)
    assert seen == ObservedAddress(None, None)
    with pytest.raises(OSError, match="unknown"):
        await node.transport.observer.open_port().__aenter__()


async def test_one_of_three_is_gone(swarm):
    others = [await swarm.node() for _ in range(3)]
    await others[0].transport.close()
    _, seen = await seen_by(swarm, *others)
    assert seen.symmetric is False


async def test_it_is_remembered_until_the_address_changes(swarm, monkeypatch):
    node, seen = await seen_by(swarm, await swarm.node())
    observer, looks = node.transport.observer, []

    async def look() -> ObservedAddress:
        looks.append(1)
        await asyncio.sleep(0)
        return seen

    monkeypatch.setattr(observer, "observe", look)
    await asyncio.gather(*(observer._cached() for _ in range(5)))
    assert len(looks) == 1
    node.transport.address_changed()
    await observer._cached()
    assert len(looks) == 2


async def test_a_network_change_discards_a_pending_result(swarm, monkeypatch):
    observer, looks = (await swarm.node()).transport.observer, []

    async def look() -> ObservedAddress:
        looks.append(1)
        if len(looks) == 1:
            observer.forget()
        return ObservedAddress(Address("5.5.5.5", 4000 + len(looks)))

    monkeypatch.setattr(observer, "observe", look)
    assert await observer._cached() == await observer._cached() == ObservedAddress(Address("5.5.5.5", 4002))


@pytest.mark.parametrize(
    "answer",
    [b"", b"\xc1", b"x" * 1000, b"\x91\xa0", b"\x91\xa9127.0.0.1", b"\x91\xa2\xff\xff", b"\x92\xa0\x01"],
)
async def test_malformed_replies_are_ignored(swarm, monkeypatch, answer):
    async def say(*_: object) -> web.Response:
        return web.Response(body=answer)

    monkeypatch.setattr(observed_address.AddressReflector, "_serve", say)
    _, seen = await seen_by(swarm, await swarm.node())
    assert seen == ObservedAddress(None, None)


async def test_requests_are_rate_limited(swarm, monkeypatch):
    monkeypatch.setattr(observed_address, "REQUESTS_BURST", 2)
    monkeypatch.setattr(observed_address, "REQUESTS_PER_S", 0.001)
    one, two = await swarm.pair()
    one.transport.learn(two.peer, two.addresses)
    statuses = [
        (await ask(one.transport, "GET", two.peer, WHERE_PATH, bytes_max=128)).status for _ in range(3)
    ]
    assert statuses == [200, 200, 429]


async def test_a_relayed_peer_does_not_get_the_relays_address(swarm, until):
    one, two = await swarm.pair()
    relay = await swarm.node()
    for node in (one, two):
        node.transport.learn(relay.peer, relay.addresses)
        node.transport.client.fallbacks[:] = [
            route for route in node.transport.client.fallbacks if route.name == "relay"
        ]
    two.transport.rendezvous.candidates = lambda: [relay.peer]
    two.transport.rendezvous.reservations.check_now()
    await until(lambda: two.transport.rendezvous.reservations.relays)
    one.transport.learn(two.peer, [f"via:{peer_text(relay.peer)}"])
    answer = await ask(one.transport, "GET", two.peer, WHERE_PATH, bytes_max=128)
    assert decode(answer.body, WhereReply) == WhereReply("")


async def test_a_stranger_is_not_answered(swarm, other_swarm):
    one, two = await swarm.node(), await other_swarm.node()
    two.transport.learn(one.peer, one.addresses)
    with pytest.raises(UnreachableError):
        await ask(two.transport, "GET", one.peer, WHERE_PATH, bytes_max=128)
