"""The port accepts TLS and expected preambles, and silently closes everything else."""

import asyncio
import contextlib
import os
import socket

import pytest

from p2ptrain.net.channel import preamble, server
from p2ptrain.net.channel.preamble import MAGIC, TOKEN_BYTES, Arrivals, Preamble, PreambleKind, read_preamble

TOKEN = bytes(range(TOKEN_BYTES))


@contextlib.asynccontextmanager
async def dialled(port: int, *pieces: bytes):
    """A connection that sends data in small pieces."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    try:
        for piece in pieces:
            writer.write(piece)
            await writer.drain()
            await asyncio.sleep(0.005)
        yield reader, writer
    finally:
        writer.transport.abort()


async def ended(reader: asyncio.StreamReader) -> bytes:
    """Read until the connection closes."""
    async with asyncio.timeout(20.0):
        try:
            return await reader.read()
        except ConnectionResetError:
            return b""


@pytest.mark.parametrize(
    "pieces",
    [
        [bytes(Preamble(PreambleKind.REVERSE, TOKEN))],
        [bytes([one]) for one in bytes(Preamble(PreambleKind.REVERSE, TOKEN))],
        [
            bytes(Preamble(PreambleKind.REVERSE, TOKEN))[:7],
            bytes(Preamble(PreambleKind.REVERSE, TOKEN))[7:] + b"more",
        ],
    ],
    ids=["whole", "byte by byte", "with what follows"],
)
async def test_an_expected_connection_is_handed_over_with_its_data(swarm, pieces):
    node = await swarm.node()
    arrival = node.transport.rendezvous.arrivals.expect(PreambleKind.REVERSE, TOKEN)
    async with dialled(node.transport.port, *pieces) as (_, writer):
        connection = await arrival.wait()
        writer.write(b"end")
        loop, heard = asyncio.get_running_loop(), b""
        while not heard.endswith(b"end"):
            heard += await loop.sock_recv(connection, 100)
        assert heard in (b"end", b"moreend")
        connection.close()
    arrival.close()


@pytest.mark.attack
@pytest.mark.parametrize(
    "said",
    [
        bytes(Preamble(PreambleKind.REVERSE, os.urandom(TOKEN_BYTES))),
        bytes(Preamble(PreambleKind.SPLICE, TOKEN)),
        MAGIC + b"\x09" + TOKEN,
        MAGIC[:2] + b"xx\x01" + TOKEN,
        b"GET / HTTP/1.1\r\n\r\n",
        b"\x00",
    ],
    ids=["another token", "another kind", "unknown kind", "almost", "HTTP", "anything"],
)
async def test_an_unexpected_connection_gets_no_reply(swarm, said):
    node = await swarm.node()
    arrival = node.transport.rendezvous.arrivals.expect(PreambleKind.REVERSE, TOKEN)
    async with dialled(node.transport.port, said) as (reader, _):
        assert await ended(reader) == b""
    arrival.close()


@pytest.mark.attack
async def test_a_token_counts_once(swarm):
    node = await swarm.node()
    arrival = node.transport.rendezvous.arrivals.expect(PreambleKind.REVERSE, TOKEN)
    said = bytes(Preamble(PreambleKind.REVERSE, TOKEN))
    async with dialled(node.transport.port, said), dialled(node.transport.port, said) as (reader, _):
        assert await ended(reader) == b""
        (await arrival.wait()).close()
    arrival.close()


@pytest.mark.attack
@pytest.mark.parametrize("said", [b"", MAGIC, bytes(Preamble(PreambleKind.SPLICE, TOKEN))[:-1], b"\x16\x03"])
async def test_a_partial_preamble_times_out(swarm, monkeypatch, said):
    monkeypatch.setattr(server, "HANDSHAKE_S", 0.2)
    node = await swarm.node()
    async with dialled(node.transport.port, said) as (reader, _):
        await ended(reader)


@pytest.mark.attack
async def test_preambles_count_like_all_connections(swarm, monkeypatch, until):
    monkeypatch.setattr(server, "CONNECTIONS_PER_ADDRESS_MAX", 3)
    node = await swarm.node()
    arrival = node.transport.rendezvous.arrivals.expect(PreambleKind.REVERSE, TOKEN)
    async with contextlib.AsyncExitStack() as stack:
        for _ in range(2):
            await stack.enter_async_context(dialled(node.transport.port, MAGIC))
        said = bytes(Preamble(PreambleKind.REVERSE, TOKEN))
        await stack.enter_async_context(dialled(node.transport.port, said))
        connection = await arrival.wait()
        reader, _ = await stack.enter_async_context(dialled(node.transport.port, MAGIC))
        fourth, _ = await stack.enter_async_context(dialled(node.transport.port, MAGIC))
        assert await ended(fourth) == b"", "an expected connection does not count"
        connection.close()
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(reader.read(1), 0.05)
    arrival.close()


async def test_an_uncollected_connection_is_closed():
    arrivals = Arrivals()
    arrival = arrivals.expect(PreambleKind.SPLICE, peer=b"somebody")
    ours, theirs = socket.socketpair()
    assert not arrivals.deliver(Preamble(PreambleKind.SPLICE, arrival.token), ours, b"somebody else")
    assert arrivals.deliver(Preamble(PreambleKind.SPLICE, arrival.token), ours, b"somebody")
    assert not arrivals.deliver(Preamble(PreambleKind.SPLICE, arrival.token), theirs)
    arrival.close()
    assert ours.fileno() == -1
    theirs.close()


async def test_expected_connections_are_limited(monkeypatch):
    monkeypatch.setattr(preamble, "EXPECTED_MAX", 2)
    arrivals = Arrivals()
    first, _ = arrivals.expect(PreambleKind.SPLICE, TOKEN), arrivals.expect(PreambleKind.PUNCH, TOKEN)
    with pytest.raises(OSError, match="too many"):
        arrivals.expect(PreambleKind.REVERSE)
    first.close()
    arrivals.expect(PreambleKind.REVERSE, TOKEN)
    with pytest.raises(OSError, match="too many"):
        arrivals.expect(PreambleKind.REVERSE, TOKEN)


async def test_a_loop_without_add_reader_is_polled(monkeypatch):
    def add_reader(*_: object) -> None:
        raise NotImplementedError

    monkeypatch.setattr(asyncio.get_running_loop(), "add_reader", add_reader)
    ours, theirs = socket.socketpair()
    ours.setblocking(False)
    with ours, theirs:
        reading = asyncio.create_task(read_preamble(ours))
        await asyncio.sleep(0.03)
        theirs.send(b"\x16")
        assert await reading is None
        assert ours.recv(9) == b"\x16"
