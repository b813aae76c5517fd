"""Bandwidth limits hold across all transfers and cost nothing when disabled."""

import asyncio
import random

import pytest

from p2ptrain.net.blobs.fetch import SOURCES_AT_ONCE, STREAM_BYTES_PER_S, fetch, fetch_from_any
from p2ptrain.net.blobs.server import WRITE_BYTES
from p2ptrain.net.channel.traffic import BURST_S, Bandwidth, BandwidthCap
from p2ptrain.protocol import limits
from p2ptrain.protocol.types import PeerId, hash_blob
from tests.net.virtual import Source, Transport, run

MIB = limits.MIB
A, B, C = (PeerId(bytes([number]) * 32) for number in range(1, 4))


class Clock:
    """A clock that advances only during sleeps."""

    def __init__(self) -> None:
        self.now = 0.0

    def read(self) -> float:
        return self.now

    async def sleep(self, seconds: float) -> None:
        until = self.now + seconds
        await asyncio.sleep(0)
        self.now = max(self.now, until)


# -- the bucket ------------------------------------------------------------------------------------


def test_the_rate_holds_in_the_long_run():
    cap, now, moved, rng = BandwidthCap(1e6), 0.0, 0, random.Random(4)
    for _ in range(1000):
        count = rng.randrange(1, 300_000)
        moved += count
        now += cap.owe(count, now) + rng.choice([0.0, 0.01])
    assert moved / now == pytest.approx(1e6, rel=0.01)


def test_a_pause_allows_only_a_small_burst():
    cap = BandwidthCap(1e6)
    cap.owe(1, 0.0)
    assert cap.owe(int(1e6 * BURST_S), 1000.0) == 0.0
    assert cap.owe(50_000, 1000.0) == pytest.approx(0.05)


def test_waiters_are_served_in_order():
    cap = BandwidthCap(1000.0)
    assert [cap.owe(500, 0.0) for _ in range(4)] == pytest.approx([0.4, 0.9, 1.4, 1.9])


def test_an_unlimited_cap_never_waits():
    async def never(_: float) -> None:
        pytest.fail("it waited")

    cap = BandwidthCap(0.0, lambda: pytest.fail("it looked at the clock"), never)
    asyncio.run(cap.pay(1 << 40))
    assert cap.owe(1 << 40, 0.0) == 0.0
    assert cap.piece_bytes(WRITE_BYTES) == WRITE_BYTES
    assert cap.streams(4, 1.0) == 4


@pytest.mark.parametrize(("mbit", "piece_kib"), [(1, 16), (10, 61), (100, 256)])
def test_a_slow_link_gets_small_pieces(mbit, piece_kib):
    assert Bandwidth(mbit).up.piece_bytes(WRITE_BYTES) // limits.KIB == piece_kib


@pytest.mark.parametrize(("mbit", "streams"), [(1, 1), (4, 1), (5, 2), (100, 4)])
def test_a_slow_link_gets_few_transfers(mbit, streams):
    assert Bandwidth(0, mbit).down.streams(SOURCES_AT_ONCE, STREAM_BYTES_PER_S) == streams


# -- transfers -------------------------------------------------------------------------------------


@pytest.mark.parametrize(("down_mbit", "size"), [(2.0, 2 * MIB), (40.0, 4 * MIB)])
def test_two_fetches_share_the_download_limit(tmp_path, down_mbit, size):
    """Fast sources stay within a tenth of the limit, and none is considered silent."""
    blobs = [bytes([number]) * size for number in (1, 2)]

    async def both() -> tuple[float, int]:
        loop = asyncio.get_running_loop()
        first, second = (
            Transport(*(Source(peer, data, rate=1e9) for peer in (A, B, C)), down_mbit=down_mbit)
            for data in blobs
        )
        second.bandwidth = first.bandwidth
        work = [
            fetch_from_any(
                one, [A, B, C], hash_blob(data), len(data), tmp_path, 900.0, lambda *_: pytest.fail("lied")
            )
            for one, data in zip((first, second), blobs, strict=True)
        ]
        await asyncio.gather(*work)
        return loop.time(), first.moved + second.moved

    took_s, moved = run(both())
    assert moved == pytest.approx(2 * size, rel=0.01)
    assert moved / took_s == pytest.approx(down_mbit * 125_000, rel=0.1)


def test_a_new_limit_drops_no_running_source(tmp_path):
    """When the user returns, each source may wait longer than the silence timeout."""
    data = random.Random(5).randbytes(12 * MIB)

    async def lower() -> tuple[float, int]:
        loop, line = (
            asyncio.get_running_loop(),
            Transport(*(Source(one, data, rate=2e6) for one in (A, B, C))),
        )
        loop.call_later(1.0, setattr, line.bandwidth.down, "bytes_per_s", 3e4)
        blob = hash_blob(data)
        await fetch_from_any(line, [A, B, C], blob, len(data), tmp_path, 900.0, lambda *_: None)
        return loop.time(), line.moved

    took_s, moved = run(lower())
    assert moved < 1.1 * len(data)
    assert took_s < 1.1 * len(data) / 3e4


async def test_all_readers_share_the_upload_limit(swarm, tmp_path):
    """Uses real connections and a fake clock."""
    data = random.Random(3).randbytes(3 * MIB)
    blob = hash_blob(data)
    (tmp_path / blob).write_bytes(data)
    clock, bandwidth = Clock(), Bandwidth()
    bandwidth.up = BandwidthCap(2.5e6, clock.read, clock.sleep)
    source = await swarm.node(blobs=tmp_path, bandwidth=bandwidth)
    work = []
    for name in ("first", "second"):
        reader = await swarm.node()
        reader.transport.learn(source.peer, source.addresses)
        (tmp_path / name).mkdir()
        work.append(fetch(reader.transport, source.peer, blob, len(data), tmp_path / name, 20.0))
    await asyncio.gather(*work)
    assert source.transport.traffic.total.blobs_up / clock.now == pytest.approx(2.5e6, rel=0.1)
