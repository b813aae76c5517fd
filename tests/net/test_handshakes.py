"""Unauthenticated connections make room for new ones without disturbing members."""

import asyncio
import contextlib
import itertools
import socket
from collections.abc import Iterator

import pytest

from p2ptrain.net.channel import server

pytestmark = [pytest.mark.attack, pytest.mark.asyncio(loop_factories=("asyncio", "uvloop"))]

HELLO = b"\x16\x03\x01\x01\xfc\x01\x00\x01\xf8\x03\x03"
"""The beginning of a handshake."""


@pytest.fixture
def idle() -> Iterator[list[socket.socket]]:
    connections: list[socket.socket] = []
    yield connections
    for connection in connections:
        connection.close()


def connect(connections: list[socket.socket], port: int, count: int, data: bytes = b"") -> None:
    for number in range(count):
        connection = socket.create_connection(
            ("127.0.0.1", port), source_address=(f"127.0.0.{2 + number % 8}", 0)
        )
        connection.sendall(data)
        connections.append(connection)


def is_open(connection: socket.socket) -> bool:
    connection.setblocking(False)
    try:
        return connection.recv(1) != b""
    except BlockingIOError:
        return True
    except ConnectionError:
        return False


async def test_idle_connections_are_evicted_when_slots_run_out(swarm, until, idle, monkeypatch):
    monkeypatch.setattr(server, "CONNECTIONS_MAX", 8)
    host, member = await swarm.node(), await swarm.node()
    connect(idle, host.transport.port, 16)
    await asyncio.sleep(0.1)
    async with asyncio.timeout(15):
        assert await member.dial(host)
    connect(idle, host.transport.port, 16)
    await asyncio.sleep(0.1)
    host.transport.send(member.peer, b"still here")
    await until(lambda: member.events.frames)
    assert member.events.downs == []


async def test_an_ipv6_prefix_shares_one_quota(swarm, until, idle, monkeypatch):
    """An IPv6 host has unlimited addresses and could evict every other handshake."""
    addresses = (f"2001:db8::{number:x}" for number in itertools.count())
    monkeypatch.setattr(server, "plain_host", lambda _: next(addresses))
    monkeypatch.setattr(server, "CONNECTIONS_PER_ADDRESS_MAX", 4)
    host = await swarm.node()
    connect(idle, host.transport.port, 12)
    await until(lambda: [is_open(connection) for connection in idle] == 4 * [True] + 8 * [False])


async def test_members_behind_one_router_have_separate_quotas(swarm, monkeypatch):
    monkeypatch.setattr(server, "CONNECTIONS_PER_ADDRESS_MAX", 2)
    host, *members = [await swarm.node() for _ in range(6)]
    assert all([await member.dial(host) for member in members])


async def test_authenticated_connections_are_not_evicted(swarm, until, idle, monkeypatch):
    monkeypatch.setattr(server, "CONNECTIONS_MAX", 2)
    host, *members = [await swarm.node() for _ in range(4)]
    outcomes = [await member.dial(host) for member in members]
    assert outcomes == [True, True, False]
    assert host.events.downs == []


async def test_slow_handshakes_are_evicted(swarm, until, idle, monkeypatch):
    monkeypatch.setattr(server, "HANDSHAKES_MAX", 2)
    monkeypatch.setattr(server, "SLOW_S", 0.1)
    host, member = await swarm.node(), await swarm.node()
    connect(idle, host.transport.port, 6, HELLO)
    await until(lambda: sum(map(is_open, idle)) <= 2)  # one that still waited could evict the member
    async with asyncio.timeout(15):
        assert await member.dial(host)


async def test_surplus_handshakes_wait_for_a_slot(swarm, monkeypatch):
    most = 0
    acquire_slot = server.Handshakes.acquire_slot

    async def watched(self, connection):
        nonlocal most
        await acquire_slot(self, connection)
        most = max(most, len(self._handshaking))

    monkeypatch.setattr(server, "HANDSHAKES_MAX", 3)
    monkeypatch.setattr(server, "SLOW_S", 20.0)
    monkeypatch.setattr(server.Handshakes, "acquire_slot", watched)
    host, *members = [await swarm.node() for _ in range(9)]
    assert all(await asyncio.gather(*(member.dial(host) for member in members)))
    assert most == 3


async def test_closed_connections_release_their_slots(swarm, until, idle, monkeypatch):
    made = []
    create = server.Handshakes.__init__

    def watched(self) -> None:
        create(self)
        made.append(self)

    monkeypatch.setattr(server.Handshakes, "__init__", watched)
    host = await swarm.node()
    connect(idle, host.transport.port, 4)
    connect(idle, host.transport.port, 4, HELLO)
    await until(lambda: len(made[0]._handshaking) == 4)
    for connection in idle:
        with contextlib.suppress(OSError):
            connection.shutdown(socket.SHUT_RDWR)
    await until(lambda: not made[0]._handshaking and not made[0]._unauthenticated)
