"""A silent connection may be slow, or dead: the first is kept, the second replaced."""

import asyncio

import pytest

from p2ptrain.net.channel.link import LinkTimeouts
from p2ptrain.net.channel.sockets import Sockets
from p2ptrain.net.reach import connector
from p2ptrain.net.transport import HEARTBEAT_S
from p2ptrain.net.trust.certificates import host_name


@pytest.fixture(autouse=True, params=["linux", "macos-or-windows"])
def system(request, monkeypatch):
    if request.param != "linux":
        monkeypatch.setattr(Sockets, "watch", lambda *_: False)


async def test_a_connection_outlasts_a_stall_and_loses_nothing(swarm, attacks, until):
    assert LinkTimeouts.of(HEARTBEAT_S, has_dialled=True, is_watched=False).drop_s >= 100, "RFC 1122"
    one, two = await swarm.pair(heartbeat_s=0.2)
    async with attacks.Wire(two.transport.port) as wire:
        assert await one.transport.dial(two.peer, [wire.address])
        await until(lambda: two.events.ups)
        wire.stuck = True
        one.transport.send(two.peer, b"late")
        await asyncio.sleep(1.4)
        wire.stuck = False
        await until(lambda: two.events.frames)
        assert (one.events.downs, two.events.downs) == ([], [])


async def test_a_connection_that_a_router_forgot_is_replaced(swarm, attacks, until):
    one, two = await swarm.pair(heartbeat_s=0.2)
    async with attacks.Wire(two.transport.port) as wire:
        assert await one.transport.dial(two.peer, [wire.address])
        wire.silent = True
        one.transport.learn(two.peer, two.addresses)
        await until(lambda: len(one.events.ups) == 2)
        one.transport.send(two.peer, b"again")
        await until(lambda: two.events.frames)


async def test_a_handshake_has_its_own_timeout_and_leaks_no_names(swarm, attacks, monkeypatch):
    monkeypatch.setattr(connector, "CONNECT_S", 0.5)
    one, two = await swarm.pair()
    async with attacks.Wire(two.transport.port) as wire:
        wire.stuck = True
        asyncio.get_running_loop().call_later(0.8, setattr, wire, "stuck", False)
        assert await one.transport.dial(two.peer, [wire.address])
        for node in (one, two):
            assert host_name(node.peer).encode()[:20] not in wire.upstream + wire.downstream
