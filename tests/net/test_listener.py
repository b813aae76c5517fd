"""Connection limits, timeouts and socket cleanup."""

import asyncio
import contextlib
import gc
import secrets
import socket
import ssl
import sys

import pytest

from p2ptrain.net import transport
from p2ptrain.net.channel import server
from p2ptrain.net.channel.sockets import cut
from p2ptrain.net.trust.identity import Identity
from p2ptrain.protocol.errors import P2PTrainError


@pytest.mark.attack
async def test_connections_of_one_address_are_limited(swarm, monkeypatch):
    monkeypatch.setattr(server, "CONNECTIONS_PER_ADDRESS_MAX", 3)
    node = await swarm.node()
    clients = [await asyncio.open_connection("127.0.0.1", node.transport.port) for _ in range(6)]
    await asyncio.wait_for(clients[-1][0].read(), 20)
    assert [reader.at_eof() for reader, _ in clients] == [False] * 3 + [True] * 3
    for _, writer in clients:
        writer.transport.abort()


@pytest.mark.attack
@pytest.mark.asyncio(loop_factories=("asyncio", "uvloop"))
async def test_one_member_cannot_take_all_slots_from_many_addresses(swarm, attacks, monkeypatch):
    """With IPv6 every computer has as many as it likes."""
    monkeypatch.setattr(server, "CONNECTIONS_MAX", 8)
    monkeypatch.setattr(server, "CONNECTIONS_PER_PEER_MAX", 4)
    host, greedy, other = [await swarm.node() for _ in range(3)]
    context = attacks.careless(ssl.PROTOCOL_TLS_CLIENT, greedy.identity, greedy.membership)
    clients = [
        await asyncio.open_connection(
            "127.0.0.1", host.transport.port, ssl=context, local_addr=(f"127.0.0.{number}", 0)
        )
        for number in range(2, 10)
    ]
    assert await other.dial(host)
    for _, writer in clients:
        writer.transport.abort()


@pytest.mark.parametrize("host", ["", "0.0.0.0", "::"])
def test_every_wildcard_accepts_ipv4(host):
    with server.listening_socket(host, 0) as listener:
        socket.create_connection(("127.0.0.1", listener.getsockname()[1]), timeout=20).close()


async def test_silent_connections_are_dropped(swarm, monkeypatch, until):
    monkeypatch.setattr(server, "HANDSHAKE_S", 0.1)
    node = await swarm.node()
    reader, writer = await asyncio.open_connection("127.0.0.1", node.transport.port)
    async with asyncio.timeout(10):
        assert await reader.read() == b""
    writer.transport.abort()


@pytest.mark.attack
async def test_strangers_do_not_stay(reception, attacks, monkeypatch):
    monkeypatch.setattr(server, "STRANGER_S", 0.1)
    host = await reception.start()
    context = attacks.careless(attacks.ssl.PROTOCOL_TLS_CLIENT)
    reader, writer = await asyncio.open_connection("127.0.0.1", host.transport.port, ssl=context)
    writer.write(b"POST /v3/join HTTP/1.1\r\n")
    async with asyncio.timeout(10):
        with contextlib.suppress(ConnectionResetError):
            assert await reader.read() == b""
    writer.transport.abort()


async def test_a_port_in_use(swarm):
    one, two = await swarm.pair()
    three = swarm.certify(identity := Identity.create())
    node = transport.Transport(identity, three, two.events)
    with pytest.raises(P2PTrainError, match="is in use by another program"):
        await node.start("127.0.0.1", one.transport.port)
    await node.close()


@pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="no IPv6 here")
@pytest.mark.parametrize(("host", "address"), [("::1", "[::1]"), ("", "[::1]"), ("", "127.0.0.1")])
async def test_ipv6(swarm, host, address):
    one = await swarm.node()
    two = await swarm.node(host=host)
    assert await one.transport.dial(two.peer, [f"{address}:{two.transport.port}"])


async def test_a_connection_accepted_during_shutdown_is_closed(swarm, until):
    """A socket that was just accepted is closed like any other, not found by the garbage collector."""
    for steps in range(12):
        node = await swarm.node()
        client = socket.create_connection(("127.0.0.1", node.transport.port))
        for _ in range(steps):
            await asyncio.sleep(0)
        with client:
            await node.transport._listeners[0].close()
            await until(lambda node=node: not node.transport._sockets._open())
    gc.collect()


@pytest.mark.skipif(sys.platform != "linux", reason="sockets with abstract names are of Linux")
async def test_an_early_disconnect_does_not_stop_the_listener(swarm):
    """macOS then reports no peer address. A Unix socket imitates that."""
    listener = (await swarm.node()).transport._listeners[0]
    loop, name = asyncio.get_running_loop(), f"\0{secrets.token_hex(8)}"
    with socket.socket(socket.AF_UNIX) as listening:
        listening.bind(name)
        listening.listen()
        listening.setblocking(False)
        accepting = loop.create_task(listener._accept(listening))
        for _ in range(2):
            with socket.socket(socket.AF_UNIX) as caller:
                caller.setblocking(False)
                await loop.sock_connect(caller, name)
                async with asyncio.timeout(20):
                    assert await loop.sock_recv(caller, 1) == b""
        accepting.cancel()
        await asyncio.wait([accepting])


@pytest.mark.parametrize("stays", [True, False])
async def test_a_disconnect_while_reading_is_paused_closes_the_socket(swarm, until, stays):
    one, two = await swarm.pair(heartbeat_s=0.05)
    assert await two.dial(one)
    (handler,) = one.transport._runner.server.connections
    served = handler.transport.get_extra_info("socket")
    handler.transport.pause_reading()
    for connection in two.transport._sockets._open():
        cut(connection)
    if stays:
        await until(lambda: served.fileno() == -1)
    else:
        closing = asyncio.create_task(one.transport.close())
        while not closing.done():
            gc.collect()  # a leaked socket warns, which fails the test
            await asyncio.sleep(0.005)
    assert served.fileno() == -1
