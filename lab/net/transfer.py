"""Compares weight transfers between local processes with a plain TLS 1.3 socket.

All methods use the same certificates and ciphers. They take turns, so that other load affects them equally.
"""

import asyncio
import multiprocessing
import os
import socket
import threading
import time
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from statistics import median

import msgspec
from msgspec import Struct

from p2ptrain.net.addresses import VIA, is_dialable
from p2ptrain.net.blobs.fetch import fetch
from p2ptrain.net.transport import Transport
from p2ptrain.net.trust import tls
from p2ptrain.net.trust.authority import Root
from p2ptrain.net.trust.certificates import Membership, Role, host_name, wall_clock
from p2ptrain.net.trust.identity import Identity
from p2ptrain.protocol.errors import Offence, UnreachableError
from p2ptrain.protocol.types import BlobId, PeerId, Seconds, hash_blob, peer_text

HOST = "127.0.0.1"
PIECE_BYTES = 1 << 20
TIMEOUT_S: Seconds = 120.0
LOOPBACK = partial(is_dialable, loopback=True)


class TransferBenchmark(Struct, frozen=True):
    """Medians over rounds, with rates in MB/s.

    get: a `GET` between two transports, with the data discarded.
    fetch: the same, verified chunk by chunk and flushed to disk.
    relay: a `GET` through a splicing relay in a third process.
    blocking_tls: a plain socket, with the data discarded.
    cpu_s_per_gb: both processes' CPU time for a `GET`.
    """

    rounds: int
    size_bytes: int
    get_mb_s: float
    fetch_mb_s: float
    blocking_tls_mb_s: float
    get_over_blocking_tls: float
    cpu_s_per_gb: float
    relay_mb_s: float
    relay_splice_over_blocking_tls: float


class TransferTimes(Struct, frozen=True):
    """The duration of one transfer with each method, and the CPU time of the `GET`."""

    get: Seconds
    cpu: Seconds
    fetch: Seconds
    relay: Seconds
    plain: Seconds


class BenchPeer(Struct, frozen=True):
    """A peer whose identity and blobs are stored in `home`."""

    home: Path
    membership: Membership

    def transport(self) -> Transport:
        return Transport(self.identity(), self.membership, IgnoreEvents(), blobs=self.home, allow=LOOPBACK)

    def identity(self) -> Identity:
        return Identity.load(self.home / "identity.pem")

    @property
    def peer(self) -> PeerId:
        return self.membership.member.peer


PeerMain = Callable[[Connection, BenchPeer], Coroutine[None, None, None]]


class IgnoreEvents:
    """A transport listener that ignores all events."""

    def peer_up(self, peer: PeerId) -> None: ...
    def peer_down(self, peer: PeerId, reason: str) -> None: ...
    def received(self, peer: PeerId, frame: bytes) -> None: ...
    def offended(self, peer: PeerId, offence: Offence, detail: str) -> None: ...


def measure(folder: Path, size_bytes: int, rounds: int) -> TransferBenchmark:
    """Transfer a random blob with each method once per round, after a warm-up. `folder` must be empty."""
    reader, source, relay = _create_peers(folder)
    blob = _write_blob(source.home, size_bytes)
    with _process(_run_relay, relay) as relays, _process(_serve, source) as pipe:
        relay_at = f"{HOST}:{relays.recv()}"
        pipe.send((blob, relay.peer, relay_at))
        get_port, plain_port = pipe.recv()
        methods = TransferMethods(reader, source, blob, size_bytes, plain_port)
        done = asyncio.run(_rounds(methods, f"{HOST}:{get_port}", relay.peer, relay_at, pipe, rounds))
    get, fetched, relayed, plain = (
        size_bytes / 1e6 / median(getattr(times, method) for times in done)
        for method in ("get", "fetch", "relay", "plain")
    )
    cpu = median(times.cpu for times in done) / size_bytes * 1e9
    return TransferBenchmark(
        rounds, size_bytes, get, fetched, plain, get / plain, cpu, relayed, relayed / plain
    )


def _create_peers(folder: Path) -> list[BenchPeer]:
    issuer = Root.create(wall_clock()).appoint(wall_clock())
    peers = []
    for slot, name in enumerate(("reader", "source", "relay")):
        identity = Identity.create()
        (folder / name).mkdir(parents=True)
        identity.save(folder / name / "identity.pem")
        peers.append(BenchPeer(folder / name, issuer.certify(identity.peer, Role.MEMBER, slot, wall_clock())))
    return peers


def _write_blob(folder: Path, size_bytes: int) -> BlobId:
    data = os.urandom(size_bytes)
    blob = hash_blob(data)
    (folder / blob).write_bytes(data)
    return blob


@contextmanager
def _process(main: PeerMain, peer: BenchPeer) -> Iterator[Connection]:
    """Run a peer in a subprocess, and yield a pipe to it."""
    context = multiprocessing.get_context("spawn")
    ours, theirs = context.Pipe()
    arguments = (main, theirs, peer.home, msgspec.msgpack.encode(peer.membership))
    process = context.Process(target=_run_peer, args=arguments, daemon=True)
    process.start()
    try:
        yield ours
    finally:
        process.terminate()
        process.join()


def _run_peer(main: PeerMain, pipe: Connection, home: Path, membership: bytes) -> None:
    asyncio.run(main(pipe, BenchPeer(home, msgspec.msgpack.decode(membership, type=Membership))))


async def _run_relay(pipe: Connection, relay: BenchPeer) -> None:
    transport = relay.transport()
    await transport.start(HOST)
    pipe.send(transport.port)
    await asyncio.Event().wait()


async def _serve(pipe: Connection, source: BenchPeer) -> None:
    """Run the source: receive the blob id and relay, send both ports, then send the CPU time on request."""
    blob, relay, relay_at = await asyncio.to_thread(pipe.recv)
    transport, reserved = source.transport(), asyncio.Event()
    transport.learn(relay, [relay_at])
    transport.rendezvous.candidates = lambda: [relay]
    transport.rendezvous.changed = lambda _: reserved.set()
    await transport.start(HOST)
    await asyncio.wait_for(reserved.wait(), TIMEOUT_S)
    listening = socket.create_server((HOST, 0))
    data = (source.home / blob).read_bytes()
    threading.Thread(target=_serve_plain, args=(listening, source, data), daemon=True).start()
    pipe.send((transport.port, listening.getsockname()[1]))
    while True:
        await asyncio.to_thread(pipe.recv)
        pipe.send(time.process_time())


def _serve_plain(listening: socket.socket, source: BenchPeer, data: bytes) -> None:
    context = tls.server_context(source.identity(), source.membership, lambda _: False, admits=False)
    view = memoryview(data)
    while True:
        raw, _ = listening.accept()
        with context.wrap_socket(raw, server_side=True) as connection:
            for at in range(0, len(view), PIECE_BYTES):
                connection.sendall(view[at : at + PIECE_BYTES])


class TransferMethods(Struct, frozen=True):
    """The timed methods of downloading the blob."""

    reader: BenchPeer
    source: BenchPeer
    blob: BlobId
    size_bytes: int
    plain_port: int

    async def get(self, transport: Transport) -> Seconds:
        """Request the blob and discard it."""
        started, left = time.perf_counter(), self.size_bytes
        async with transport.get(self.source.peer, f"/blob/{self.blob}") as reply:
            while piece := await reply.content.readany():
                left -= len(piece)
        return _elapsed(started, left)

    async def fetch(self, transport: Transport) -> Seconds:
        """Fetch the blob as a daemon does."""
        peer, home = self.source.peer, self.reader.home
        started = time.perf_counter()
        await fetch(transport, peer, self.blob, self.size_bytes, home, TIMEOUT_S)
        took = time.perf_counter() - started
        (home / self.blob).unlink()
        return took

    def plain(self) -> Seconds:
        """Read the blob from a blocking socket and discard it."""
        context = tls.client_context(self.reader.identity(), self.reader.membership, lambda _: False)
        name = host_name(self.source.peer)
        buffer, left = bytearray(PIECE_BYTES), self.size_bytes
        started = time.perf_counter()
        with (
            socket.create_connection((HOST, self.plain_port)) as raw,
            context.wrap_socket(raw, server_hostname=name) as connection,
        ):
            while count := connection.recv_into(buffer):
                left -= count
        return _elapsed(started, left)


def _elapsed(started: Seconds, left: int) -> Seconds:
    if left:
        raise UnreachableError("the transfer ended early")
    return time.perf_counter() - started


async def _rounds(
    methods: TransferMethods, source_at: str, relay: PeerId, relay_at: str, pipe: Connection, rounds: int
) -> list[TransferTimes]:
    direct, relayed = methods.reader.transport(), methods.reader.transport()
    for transport in (direct, relayed):
        await transport.start(HOST)
    direct.learn(methods.source.peer, [source_at])
    relayed.learn(relay, [relay_at])
    relayed.learn(methods.source.peer, [f"{VIA}{peer_text(relay)}"])
    done = []
    for _ in range(rounds + 1):
        before = _cpu(pipe)
        got = await methods.get(direct)
        used = _cpu(pipe) - before
        done.append(
            TransferTimes(got, used, await methods.fetch(direct), await methods.get(relayed), methods.plain())
        )
    for transport in (direct, relayed):
        await transport.close()
    return done[1:]  # the first one opens connections and fills caches


def _cpu(pipe: Connection) -> Seconds:
    """Return the CPU time of both processes."""
    pipe.send("cpu")
    theirs: Seconds = pipe.recv()
    return theirs + time.process_time()
