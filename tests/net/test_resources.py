"""No attack exhausts a node: its cost is bounded, members are still served, and nothing leaks.

All tests share one victim process with short timeouts (`hardened.py`). Each attack
may cost it 20 MB of memory, and all together twice that. `pytest -k resource_` runs the 12 numbered cases
on asyncio and, with `-m thorough`, on uvloop.
"""

import asyncio
import contextlib
import gzip
import itertools
import json
import os
import socket
import ssl
import struct
import subprocess
import sys
import time
import zlib
from collections.abc import AsyncIterator, Iterable, Iterator
from itertools import chain, repeat
from pathlib import Path
from typing import Any

import pytest

from p2ptrain.net.trust.certificates import host_name
from p2ptrain.net.trust.identity import Identity
from p2ptrain.protocol import limits
from tests.net.attacks import REQUESTS
from tests.net.conftest import Node, Swarm

pytestmark = [
    pytest.mark.attack,
    pytest.mark.asyncio(loop_factories=("asyncio", "uvloop")),
    pytest.mark.skipif(sys.platform != "linux", reason="the peak of memory is read from /proc"),
]

RISE_MAX = 20 * 10**6
ANSWER_S = 15.0
"""For an honest member, on a computer that is busy with tests."""

DRIP_S = 0.2

GONE_S = 20.0
"""Many times the victim's timeouts."""

Connection = tuple[asyncio.StreamReader, asyncio.StreamWriter]

ROOT = Path(__file__).parents[2]


class Victim:
    """The victim's process and its address."""

    def __init__(self, loop: str, folder: Path) -> None:
        self.swarm = Swarm()
        self.identity = Identity.create()
        self.identity.save(folder / "identity.pem")
        (folder / "issuer").write_bytes(self.swarm.issuer.encode())
        self._process = subprocess.Popen(
            [sys.executable, "-m", "tests.net.hardened", loop, str(folder)],
            cwd=ROOT,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        told = self._answer()
        self.port: int = told["port"]
        self.blob: str = told["blob"]
        self.address = f"127.0.0.1:{self.port}"

    def _answer(self) -> dict[str, Any]:
        assert self._process.stdout
        line = self._process.stdout.readline()
        assert line, "the victim is dead"
        return dict(json.loads(line))

    async def ask(self, do: str, **question: object) -> dict[str, Any]:
        def talk() -> dict[str, Any]:
            assert self._process.stdin
            self._process.stdin.write(json.dumps({"do": do, **question}) + "\n")
            self._process.stdin.flush()
            return self._answer()

        return await asyncio.to_thread(talk)

    def end(self) -> None:
        assert self._process.stdin
        assert self._process.stdout
        self._process.stdin.close()
        self._process.wait(30)
        self._process.stdout.close()


@pytest.fixture(scope="module")
def victims(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Victim]]:
    made: dict[str, Victim] = {}
    yield made
    for victim in made.values():
        victim.end()


class Attack:
    """An attacker, and honest members that expect replies throughout."""

    def __init__(self, victim: Victim, careless: Any) -> None:
        self.victim = victim
        self.careless = careless
        self._nodes: list[Node] = []
        self._writers: list[asyncio.StreamWriter] = []
        self._sockets: list[socket.socket] = []

    # -- the honest --------------------------------------------------------------------------------

    async def add_member(self) -> None:
        """An honest member connects."""
        identity = Identity.create()
        node = Node(identity, self.victim.swarm.certify(identity))
        await node.transport.start("127.0.0.1")
        self._nodes.append(node)
        async with asyncio.timeout(ANSWER_S):
            assert await node.transport.dial(self.victim.identity.peer, [self.victim.address])

    async def check_echo(self) -> None:
        """Every honest member gets a frame back."""
        frame = os.urandom(8)
        for node in self._nodes:
            node.transport.send(self.victim.identity.peer, frame)
        async with asyncio.timeout(ANSWER_S):
            while not all(frame in dict(map(reversed, node.events.frames)) for node in self._nodes):
                assert not any(node.events.downs for node in self._nodes)
                await asyncio.sleep(0.005)

    @property
    def honest(self) -> int:
        return len(self._nodes)

    # -- attackers ---------------------------------------------------------------------------------

    def tcp(self, host: str) -> socket.socket:
        """Open a plain TCP connection from a loopback address."""
        line = socket.create_connection(("127.0.0.1", self.victim.port), source_address=(host, 0))
        self._sockets.append(line)
        time.sleep(0.0003)  # overflowing the listen backlog would cost a retransmission of 1 s
        return line

    async def stream(self, host: str) -> Connection:
        """Open a plain TCP connection as a stream."""
        line = await asyncio.open_connection(sock=self.tcp(host))
        self._sockets.pop()
        self._writers.append(line[1])
        return line

    async def tls(self, identity: Identity | None = None, *, member: bool = True) -> Connection:
        """Connect as a member (a new one by default) or as a non-member."""
        identity = identity or Identity.create()
        shown = (identity, self.victim.swarm.certify(identity)) if member else ()
        context = self.careless(ssl.PROTOCOL_TLS_CLIENT, *shown)
        name = host_name(self.victim.identity.peer)
        reader, writer = await asyncio.open_connection(
            "127.0.0.1", self.victim.port, ssl=context, server_hostname=name
        )
        self._writers.append(writer)
        return reader, writer

    async def neighbour(self) -> Connection:
        """Open a message connection as a member."""
        reader, writer = await self.tls()
        writer.write(REQUESTS)
        head = await reader.readuntil(b"\r\n\r\n")
        assert b" 101 " in head
        assert b"deflate" not in head
        return reader, writer

    async def end(self) -> None:
        for line in self._sockets:
            line.close()
        for writer in self._writers:
            writer.transport.abort()
        await asyncio.gather(*(node.transport.close() for node in self._nodes))


async def push(line: Connection, pieces: Iterable[bytes]) -> None:
    """Send until the data or the connection ends, and wait for the close."""
    reader, writer = line
    with contextlib.suppress(OSError):
        async with asyncio.timeout(GONE_S):
            for piece in pieces:
                writer.write(piece)
                await writer.drain()
                await asyncio.sleep(0)
            while await reader.read(2**16):
                pass


async def drip(line: Connection, data: bytes) -> None:
    """Send single bytes, each within the timeout, until the victim disconnects."""
    reader, writer = line
    with contextlib.suppress(OSError, RuntimeError):  # uvloop raises RuntimeError on a closed connection
        async with asyncio.timeout(GONE_S):
            end = asyncio.create_task(reader.read())
            for at in itertools.count():
                if (await asyncio.wait([end], timeout=DRIP_S))[0]:
                    end.result()
                    return
                writer.write(data[at : at + 1] or b"x")


def deflated_zeros(megabytes: int) -> bytes:
    packer = zlib.compressobj(9, wbits=-15)
    return (packer.compress(bytes(10**6)) + packer.flush(zlib.Z_FULL_FLUSH)) * megabytes


def frame(length: int, opcode: int = 2, first: int = 0x80) -> bytes:
    """Return a WebSocket frame header with a zero mask."""
    size = struct.pack(">BQ", 0xFF, length) if length > 125 else bytes([0x80 | length])
    return bytes([first | opcode]) + size + bytes(4)


@pytest.fixture
async def victim(
    request: pytest.FixtureRequest, victims: dict[str, Victim], tmp_path_factory: pytest.TempPathFactory
) -> Victim:
    loop = type(asyncio.get_running_loop()).__module__.split(".")[0]
    if loop not in victims:
        victims[loop] = await asyncio.to_thread(Victim, loop, tmp_path_factory.mktemp(loop))
    return victims[loop]


@pytest.fixture
async def attack(victim: Victim, attacks: Any) -> AsyncIterator[Attack]:
    """Check that members are served, memory stays bounded and no connection leaks."""
    attack = Attack(victim, attacks.careless)
    await attack.add_member()
    await attack.check_echo()
    await victim.ask("reset_baseline")
    yield attack
    await attack.add_member()
    await attack.check_echo()
    async with asyncio.timeout(GONE_S):
        while (costs := await victim.ask("costs"))["connections"] > attack.honest:
            await asyncio.sleep(0.05)
    await attack.end()
    assert costs["rise"] <= RISE_MAX
    assert costs["rise_of_all"] <= 2 * RISE_MAX
    async with asyncio.timeout(GONE_S):
        while (await victim.ask("costs"))["connections"]:
            await asyncio.sleep(0.05)


async def charged(victim: Victim) -> list[str]:
    """Return the first offences that are noticed."""
    async with asyncio.timeout(ANSWER_S):
        while not (offences := (await victim.ask("costs"))["offences"]):
            await asyncio.sleep(0.02)
    return list(offences)


# -- frames ----------------------------------------------------------------------------------------


async def test_resource_01_a_frame_that_claims_2_to_the_62(victim, attack):
    await push(await attack.neighbour(), chain([frame(2**62)], repeat(bytes(2**16), 80)))
    assert await charged(victim) == ["OVERSIZED"]


async def test_resource_02_a_frame_of_5_mib(victim, attack):
    await push(await attack.neighbour(), chain([frame(5 * limits.MIB)], repeat(bytes(2**16), 80)))
    assert await charged(victim) == ["OVERSIZED"]


async def test_resource_03_endless_fragments(victim, attack):
    piece = bytes(2**15)
    fragments = repeat(frame(len(piece), opcode=0, first=0) + piece, 160)
    await push(await attack.neighbour(), chain([frame(len(piece), first=0) + piece], fragments))
    assert await charged(victim) == ["OVERSIZED"]


async def test_resource_04_a_bomb_in_a_frame(victim, attack):
    """60 kB of deflate expand to 60 MB. Compression was not negotiated."""
    bomb = deflated_zeros(60)
    await push(await attack.neighbour(), [frame(len(bomb), first=0xC0) + bomb])
    assert await charged(victim) == ["MALFORMED"]


# -- answers ---------------------------------------------------------------------------------------


@pytest.fixture
async def answer(victim, attacks):
    """Have the victim ask a member that gives every request the same answer."""

    @contextlib.asynccontextmanager
    async def listen(said: bytes, *, lingers: bool = False) -> AsyncIterator[dict[str, str]]:
        member = Identity.create()
        context = attacks.careless(ssl.PROTOCOL_TLS_SERVER, member, victim.swarm.certify(member))
        async with attacks.Impostor(context, said, lingers=lingers) as impostor:
            yield {"peer": member.peer.hex(), "address": impostor.address}

    return listen


async def test_resource_05_a_bomb_in_an_answer(victim, attack, answer):
    """300 kB of gzip are 300 MB."""
    bomb = gzip.compress(b"")[:10] + deflated_zeros(300)
    head = b"HTTP/1.1 200 OK\r\nContent-Encoding: gzip\r\nContent-Length: %d\r\n\r\n" % len(bomb)
    async with answer(head + bomb, lingers=True) as where:
        said = (await victim.ask("fetch", **where))["said"]
    assert [one.partition(": ")[0] for one in said] == ["RemoteProtocolError"] * 2, said


async def test_resource_11_a_redirect_to_a_local_service(victim, attack, answer):
    touched = []

    async def serve(reader, writer) -> None:
        touched.append(reader)
        writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as local:
        there = f"127.0.0.1:{local.sockets[0].getsockname()[1]}"
        for url in (f"http://{there}/", f"https://{there}/", f"//{there}/", f"ws://{there}/"):
            said = f"HTTP/1.1 302 Found\r\nLocation: {url}\r\nContent-Length: 0\r\n\r\n".encode()
            async with answer(said) as where:
                assert await victim.ask("dial", **where) == {"up": False}
                assert (await victim.ask("fetch", **where))["said"][0].startswith("RefusedError")
    assert touched == []


# -- requests --------------------------------------------------------------------------------------


async def test_resource_06_a_body_without_end(victim, attack):
    body = b"%x\r\n%s\r\n" % (2**16, bytes(2**16))
    chunks = f"GET /v3/blob/{victim.blob}/chunks"
    for line in ("PUT /v3/state", "POST /v3/join", chunks, "POST /v3/nothing"):
        for length in ("Transfer-Encoding: chunked", "Content-Length: 99999999999"):
            head = f"{line} HTTP/1.1\r\nHost: x\r\n{length}\r\n\r\n".encode()
            for member in (True, False):
                await push(await attack.tls(member=member), chain([head], repeat(body, 500)))


async def test_resource_07_five_hundred_idle_connections(attack):
    """Connections beyond one address's quota are refused, and the rest time out."""
    for _ in range(500):
        attack.tcp("127.0.0.2")
    await attack.add_member()
    await attack.check_echo()


async def test_idle_connections_of_many_addresses(attack):
    """When all slots are taken, unauthenticated connections are evicted."""
    for number in range(512):
        attack.tcp(f"127.0.0.{2 + number % 8}")
    await attack.add_member()
    await attack.check_echo()


async def test_resource_08_half_a_header(attack):
    for member in (True, False):
        for half in (b"G", b"GET /v3/state HTTP/1.1\r\nHost:", b"GET /v3/state HTTP/1.1\r\nHost: x\r\n"):
            _, writer = await attack.tls(member=member)
            writer.write(half)
    slow = [await attack.tls(member=member) for member in (True, False)]
    await asyncio.gather(*(drip(line, b"GET /v3/state HTTP/1.1\r\nX: ") for line in slow))


async def test_resource_09_a_body_that_stalls(attack):
    slow = []
    for line in ("PUT /v3/state", "POST /v3/join", "GET /v3/nothing", "GET /v3/ws"):
        head = f"{line} HTTP/1.1\r\nHost: x\r\nContent-Length: 232\r\n\r\n".encode()
        for _ in range(4):
            _, writer = await attack.tls()
            writer.write(head + b"ten bytes.")
        slow.append(drip(await attack.tls(), head))
    await asyncio.gather(*slow)


async def test_resource_10_a_slow_handshake(attack):
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    hello = attack.careless(ssl.PROTOCOL_TLS_CLIENT).wrap_bio(incoming, outgoing)
    with contextlib.suppress(ssl.SSLWantReadError):
        hello.do_handshake()
    said = outgoing.read()
    for _ in range(30):
        attack.tcp("127.0.0.2").send(said[:-1])
    lines = [await attack.stream("127.0.0.2") for _ in range(30)]
    async with asyncio.timeout(GONE_S):
        await asyncio.gather(*(drip(line, said) for line in lines), attack.add_member())


# -- floods ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("opcode", [2, 9, 10], ids=["messages", "pings", "pongs"])
async def test_resource_12_a_flood(victim, attack, opcode):
    await push(await attack.neighbour(), repeat(frame(0, opcode) * 100, 100))
    assert await charged(victim) == ["FLOODING"]


async def test_a_flood_of_joins(attack):
    head = b"POST /v3/join HTTP/1.1\r\nHost: x\r\nContent-Length: 232\r\n\r\n"
    await push(await attack.tls(member=False), repeat(head + bytes(232), 300))


async def test_requests_without_waiting_for_answers(attack):
    request = b"GET /v3/nothing HTTP/1.1\r\nHost: x\r\n\r\n"
    _, writer = await attack.tls()
    writer.transport.pause_reading()
    with contextlib.suppress(OSError, TimeoutError):
        async with asyncio.timeout(1.0):
            while True:
                writer.write(request * 1000)
                await writer.drain()
    writer.transport.abort()  # the victim has buffered the unread replies until now


async def test_a_peer_that_reads_no_replies(victim, attack):
    """Covers small replies and weights. A member gets at most four transfers at once."""
    member = Identity.create()
    for path, times in (("/v3/nothing", 2000), *[(f"/v3/blob/{victim.blob}", 1)] * 8):
        _, writer = await attack.tls(member)
        writer.transport.pause_reading()
        writer.write(f"GET {path} HTTP/1.1\r\nHost: x\r\n\r\n".encode() * times)


async def test_unknown_blob_ids(victim, attack):
    """They must not accumulate in a cache."""
    reader, writer = await attack.tls()
    for number in range(500):
        writer.write(b"GET /v3/blob/%064x/chunks HTTP/1.1\r\nHost: x\r\n\r\n" % number)
        await reader.readuntil(b"\r\n\r\n404: Not Found")
    writer.close()


async def test_a_burst_of_connections_makes_room_for_the_last(swarm, monkeypatch):
    """They all wait in the backlog, as they do when the node's computer is busy for a moment."""
    monkeypatch.setattr("p2ptrain.net.channel.server.CONNECTIONS_MAX", 4)
    address = "127.0.0.1", int((await swarm.node()).addresses[0].rpartition(":")[2])
    with contextlib.ExitStack() as stack:
        first, *_, last = (stack.enter_context(socket.create_connection(address)) for _ in range(12))
        first.setblocking(False), last.setblocking(False)
        async with asyncio.timeout(5):
            assert await asyncio.get_running_loop().sock_recv(first, 1) == b""
        await asyncio.sleep(0.1)
        with pytest.raises(BlockingIOError):
            last.recv(1)
