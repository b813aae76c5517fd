"""Compares ring all-reduce with a parameter server. All peers run in this process, on rate-limited links.

The methods take turns, and one of the peers acts as the server. It either reads all weights before it sends
the mean, as with blobs, or streams each piece of the mean as soon as it can, which is a server's best case.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable
from statistics import median

import numpy as np
from msgspec import Struct

from lab.net.transfer import HOST, LOOPBACK, IgnoreEvents
from p2ptrain.daemon.training.ring_allreduce import PIECE_VALUES, RingPosition, Values, average
from p2ptrain.net.channel.traffic import Bandwidth
from p2ptrain.net.streams import StreamWriter
from p2ptrain.net.transport import Transport
from p2ptrain.net.trust.authority import Root
from p2ptrain.net.trust.certificates import Role, wall_clock
from p2ptrain.net.trust.identity import Identity
from p2ptrain.protocol.types import Seconds

TIMEOUT_S: Seconds = 30.0


class RingBenchmark(Struct, frozen=True):
    """Medians over rounds.

    mbit: bandwidth of each link, in each direction.
    ring_s, server_s, streamed_s: time to average once with a ring, a server and a streaming server.
    ring_over_server, ring_over_streamed: how many times faster the ring is.
    bytes_over_least: a ring peer's upload, relative to the minimum of 2 (n - 1) / n of the weights.
    identical: whether every ring produced bit-identical results on all peers.
    """

    peers: int
    size_bytes: int
    mbit: float
    rounds: int
    ring_s: Seconds
    server_s: Seconds
    streamed_s: Seconds
    ring_over_server: float
    ring_over_streamed: float
    bytes_over_least: float
    identical: bool


def measure(peers: int, size_bytes: int, mbit: float, rounds: int) -> RingBenchmark:
    """Average random f32 weights among two or more peers, with each method. `mbit` 0 means unlimited."""
    return asyncio.run(_measure(peers, size_bytes // 4, mbit, rounds))


async def _measure(peers: int, count: int, mbit: float, rounds: int) -> RingBenchmark:
    testbed = await _Testbed.open(peers, count, mbit)
    try:
        await testbed.warm_up()
        done = [
            (await testbed.ring(), await testbed.server(False), await testbed.server(True))
            for _ in range(rounds)
        ]
    finally:
        await asyncio.gather(*(node.close() for node in testbed.transports))
    ring_s, server_s, streamed_s = (median(times) for times in zip(*done, strict=True))
    ratios = server_s / ring_s, streamed_s / ring_s
    moved = median(testbed.moved) / (2 * (peers - 1) / peers * 4 * count)
    times = ring_s, server_s, streamed_s
    return RingBenchmark(peers, 4 * count, mbit, rounds, *times, *ratios, moved, testbed.identical)


class _Testbed:
    """Connected peers, each with its own weights."""

    def __init__(self, transports: list[Transport], count: int) -> None:
        self.transports = transports
        self.group = tuple(node.streams.me for node in transports)
        self.moved: list[int] = []
        self.identical = True
        rng = np.random.default_rng(0)
        self._weights = [rng.standard_normal(count, dtype=np.float32) for _ in transports]
        self._name = 0

    @classmethod
    async def open(cls, peers: int, count: int, mbit: float) -> _Testbed:
        issuer = Root.create(wall_clock()).appoint(wall_clock())
        transports = []
        for slot in range(peers):
            identity = Identity.create()
            membership = issuer.certify(identity.peer, Role.MEMBER, slot, wall_clock())
            link = Bandwidth(mbit, mbit)
            transports.append(Transport(identity, membership, IgnoreEvents(), allow=LOOPBACK, bandwidth=link))
            await transports[-1].start(HOST)
        for node in transports:
            for other in transports:
                node.learn(other.streams.me, [f"{HOST}:{other.port}"])
        return cls(transports, count)

    async def warm_up(self) -> None:
        """Open the connections."""
        weights, self._weights = self._weights, [values[:4] for values in self._weights]
        await self.ring()
        await self.server(False)
        self._weights, self.moved = weights, []

    async def ring(self) -> Seconds:
        """Average with a ring, and record the traffic."""
        before = [node.traffic.total.blobs_up for node in self.transports]
        name, local = self._next_name(), [values.copy() for values in self._weights]

        async def participate(rank: int) -> None:
            position = RingPosition(self.group, rank, name, TIMEOUT_S)
            await average(self.transports[rank].streams, position, local[rank], 1.0)

        took = await _timed(participate, len(self.group))
        self.moved += [
            node.traffic.total.blobs_up - old for node, old in zip(self.transports, before, strict=True)
        ]
        self.identical &= all(values.tobytes() == local[0].tobytes() for values in local)
        return took

    async def server(self, is_streaming: bool) -> Seconds:
        """Average with the first peer as the server."""
        name = self._next_name()

        async def participate(rank: int) -> None:
            await (self._serve(name, is_streaming) if rank == 0 else self._work(rank, name))

        return await _timed(participate, len(self.group))

    async def _serve(self, name: str, is_streaming: bool) -> None:
        streams, workers = self.transports[0].streams, self.group[1:]
        total = self._weights[0].copy()
        writers = [streams.offer(f"{name}-mean", worker, TIMEOUT_S) for worker in workers]
        readers = [streams.read(worker, f"{name}-own", TIMEOUT_S) for worker in workers]
        step = PIECE_VALUES if is_streaming else len(total)
        for at in range(0, len(total), step):
            pieces = [np.empty(min(step, len(total) - at), np.float32) for _ in readers]
            await asyncio.gather(
                *(
                    reader.read_into(piece.data.cast("B"))
                    for reader, piece in zip(readers, pieces, strict=True)
                )
            )
            part = total[at : at + step]
            for piece in pieces:
                part += piece
            part /= len(self.group)
            await asyncio.gather(*(writer.write(part.data) for writer in writers))
        await asyncio.gather(*(writer.end() for writer in writers))
        await asyncio.gather(*(reader.close() for reader in readers))

    async def _work(self, rank: int, name: str) -> None:
        streams, server, local = self.transports[rank].streams, self.group[0], self._weights[rank].copy()
        sending = asyncio.create_task(_send(streams.offer(f"{name}-own", server, TIMEOUT_S), local))
        mean = np.empty_like(local)
        async with streams.read(server, f"{name}-mean", TIMEOUT_S) as reader:
            await reader.read_into(mean.data.cast("B"))
            await reader.expect_end()
        await sending

    def _next_name(self) -> str:
        self._name += 1
        return f"{self._name:032x}"


async def _send(writer: StreamWriter, values: Values) -> None:
    await writer.write(values.data)
    await writer.end()


async def _timed(participate: Callable[[int], Awaitable[None]], count: int) -> Seconds:
    started = time.perf_counter()
    await asyncio.gather(*map(participate, range(count)))
    return time.perf_counter() - started
