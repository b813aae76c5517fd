"""Downloads from several sources stay correct and efficient despite kills, liars and slow peers."""

import asyncio
import os
import random
from pathlib import Path
from unittest.mock import patch

import pytest

from p2ptrain.net.blobs import chunks as blob_chunks
from p2ptrain.net.blobs.fetch import SOURCES_AT_ONCE, fetch_from_any
from p2ptrain.net.channel.traffic import Bandwidth
from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import LocalProtocolError, Offence, RemoteProtocolError, UnreachableError
from p2ptrain.protocol.types import BlobId, PeerId, hash_blob
from tests.net.conftest import CHUNK
from tests.net.virtual import Source, Transport, run

MIB = limits.MIB
SCALE = MIB // CHUNK
"""In virtual time, chunks and rates shrink by this factor. All durations stay the same."""

PIECE = CHUNK // 16
DATA = random.Random(7).randbytes(40 * CHUNK + 123)
with patch.object(limits, "BLOB_CHUNK_BYTES", CHUNK):
    BLOB = hash_blob(DATA)

A, B, C, D, E = (PeerId(bytes([number]) * 32) for number in range(1, 6))


@pytest.fixture(autouse=True)
def small_pieces(small_chunks, monkeypatch):
    monkeypatch.setattr("tests.net.virtual.PIECE_BYTES", PIECE)


def scaled(peer: PeerId, data: bytes, rate: float = 1e7, **faults) -> Source:
    return Source(peer, data, rate / SCALE, **faults)


class Download:
    """One fetch in virtual time."""

    def __init__(self, folder: Path, transport: Transport, data: bytes = DATA, blob: BlobId = BLOB) -> None:
        self.folder = folder
        self.transport = transport
        self.lies: list[tuple[PeerId, Offence]] = []
        self.took_s = 0.0
        self._data = data
        self._blob = blob

    async def fetch(self, *, timeout_s: float = 600.0) -> PeerId:
        def lied(peer: PeerId, error: RemoteProtocolError) -> None:
            self.lies.append((peer, error.offence))

        begun = asyncio.get_running_loop().time()
        order = list(self.transport.sources)
        arguments = (order, self._blob, len(self._data), self.folder, timeout_s, lied)
        source = await fetch_from_any(self.transport, *arguments)  # type: ignore[arg-type]
        self.took_s = asyncio.get_running_loop().time() - begun
        assert (self.folder / self._blob).read_bytes() == self._data
        return source

    async def kill_at(self, at_s: float) -> None:
        """End it as a kill would: nothing is tidied up, and all that is left is on the disk."""
        task = asyncio.create_task(self.fetch())
        await asyncio.sleep(at_s)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


# -- together --------------------------------------------------------------------------------------


def test_two_are_twice_as_fast_as_one(tmp_path):
    alone = Download(tmp_path, Transport(scaled(A, DATA)))
    run(alone.fetch())
    (tmp_path / BLOB).unlink()
    both = Download(tmp_path, Transport(scaled(A, DATA), scaled(B, DATA)))
    run(both.fetch())
    assert both.took_s < 0.65 * alone.took_s
    assert len(DATA) < both.transport.moved < 1.03 * len(DATA)


def test_concurrent_sources_are_limited(tmp_path):
    crowd = [scaled(PeerId(bytes([number]) * 32), DATA) for number in range(1, 9)]
    run(Download(tmp_path, Transport(*crowd)).fetch())
    assert sum(bool(source.asked) for source in crowd) <= SOURCES_AT_ONCE


@pytest.mark.parametrize(
    ("fault", "within_s"),
    [({"latency_s": 30.0}, 1.5), ({"status": 404}, 0.5), ({"silent_after": 0}, 3.5), ({"wrong": {0}}, 0.5)],
)
def test_a_single_chunk_fails_over_to_the_next_source(tmp_path, fault, within_s):
    data = DATA[:CHUNK]
    download = Download(tmp_path, Transport(scaled(A, data, **fault), scaled(B, data)), data, hash_blob(data))
    assert run(download.fetch()) == B
    assert download.took_s < within_s
    assert download.lies == ([(A, Offence.WRONG_BYTES)] if "wrong" in fault else [])


def test_a_single_chunk_on_a_slow_link_is_downloaded_once(tmp_path):
    data = DATA[:CHUNK]
    transport = Transport(*(scaled(peer, data, rate=1e5) for peer in (A, B, C)))
    run(Download(tmp_path, transport, data, hash_blob(data)).fetch())
    assert transport.moved == len(data)


def test_a_small_blob_comes_from_one(tmp_path):
    data = DATA[: 3 * CHUNK]
    first, second = scaled(A, data), scaled(B, data)
    download = Download(tmp_path, Transport(first, second), data, hash_blob(data))
    assert run(download.fetch()) == A
    assert second.asked == []


def test_a_download_limit_reduces_the_sources(tmp_path):
    sources = [scaled(peer, DATA) for peer in (A, B, C)]
    run(Download(tmp_path, Transport(*sources, down_mbit=4.0)).fetch())
    assert [bool(source.asked) for source in sources] == [True, False, False]


def test_a_fast_link_requests_each_range_once(tmp_path):
    sources = [scaled(peer, DATA, rate=1e8) for peer in (A, B, C)]
    download = Download(tmp_path, Transport(*sources))
    run(download.fetch())
    asked = sorted((span for source in sources for span in source.asked), key=lambda span: span.start)
    assert [span.start for span in asked] == [0, 16 * CHUNK, 32 * CHUNK]
    assert download.transport.moved == len(DATA) + 41 * 32


async def test_over_real_connections(swarm, attacks, tmp_path, monkeypatch):
    """Three sources contribute, and one is cut off early."""
    monkeypatch.setattr(blob_chunks, "GRACE_S", 20.0)  # a busy computer must not move ranges
    data = os.urandom(4 * MIB)
    blob = hash_blob(data)
    given = tmp_path / "given"
    given.mkdir()
    (given / blob).write_bytes(data)
    reader, *sources = [await swarm.node(blobs=given) for _ in range(4)]
    for source in sources:
        reader.transport.learn(source.peer, source.addresses)
    order = [source.peer for source in sources]
    async with attacks.Wire(sources[1].transport.port) as wire:
        wire.cut_after = MIB // 2
        reader.transport.learn(order[1], [wire.address])
        await fetch_from_any(reader.transport, order, blob, len(data), tmp_path, 20.0, lambda *_: None)
    assert (tmp_path / blob).read_bytes() == data
    first, cut, third = (reader.transport.traffic.of(peer).blobs_down for peer in order)
    assert min(first, third) >= MIB
    assert 0 < cut < MIB
    assert reader.transport.traffic.total.blobs_down < 1.05 * len(data)


async def test_transfers_can_be_blocked_and_resumed(swarm, tmp_path):
    """For example on a metered network. No peer is blamed."""
    data, given = DATA[:CHUNK], tmp_path / "given"
    blob = hash_blob(data)
    given.mkdir()
    (given / blob).write_bytes(data)
    reader, source = [await swarm.node(blobs=given) for _ in range(2)]
    reader.transport.learn(source.peer, source.addresses)

    async def deliver():
        def accuse(*_):
            pytest.fail("an honest peer was blamed")

        await fetch_from_any(reader.transport, [source.peer], blob, len(data), tmp_path, 10.0, accuse)

    source.transport.bound(0.0, 0.0, is_blocked=True)
    with pytest.raises(UnreachableError, match="is busy"):
        await deliver()
    source.transport.bound(0.0, 0.0, is_blocked=False)
    reader.transport.bound(0.0, 0.0, is_blocked=True)
    with pytest.raises(UnreachableError, match="block transfers"):
        await deliver()
    assert source.transport.traffic.total.blobs_up <= 32, "a blocked reader must not request the weights"
    reader.transport.bound(0.0, 0.0, is_blocked=False)
    await deliver()
    assert (tmp_path / blob).read_bytes() == data


async def test_a_slow_source_is_abandoned_midway(swarm, tmp_path, monkeypatch):
    """Alone, it would need 25 s."""
    monkeypatch.setattr(limits, "BLOB_CHUNK_BYTES", MIB)
    monkeypatch.setattr(blob_chunks, "GRACE_S", 0.1)
    data = os.urandom(3 * MIB)
    blob = hash_blob(data)
    given = tmp_path / "given"
    given.mkdir()
    (given / blob).write_bytes(data)
    reader, fast = [await swarm.node(blobs=given) for _ in range(2)]
    slow = await swarm.node(blobs=given, bandwidth=Bandwidth(up_mbit=1.0))
    for source in (slow, fast):
        reader.transport.learn(source.peer, source.addresses)
    order = [slow.peer, fast.peer]
    source = await fetch_from_any(
        reader.transport,
        order,
        blob,
        len(data),
        tmp_path,
        20.0,
        lambda *_: pytest.fail("an honest peer was blamed"),
    )
    assert source == fast.peer
    assert (tmp_path / blob).read_bytes() == data
    assert reader.transport.traffic.of(slow.peer).blobs_down < MIB


# -- slow, silent, broken --------------------------------------------------------------------------


@pytest.mark.parametrize("first", ["slow", "fast"])
def test_a_slow_source_holds_nothing_up(tmp_path, first):
    slow, fast = scaled(A, DATA, rate=5e4), scaled(B, DATA, rate=1e7)
    order = (slow, fast) if first == "slow" else (fast, slow)
    download = Download(tmp_path, Transport(*order))
    assert run(download.fetch()) == B
    assert download.took_s < 4.3 + 1.5  # the fast one alone needs 4.2 s
    assert download.transport.moved < 1.05 * len(DATA)


def test_sources_contribute_according_to_their_speed(tmp_path):
    """Rates of 1 to 6 MB/s: no more than a quarter longer than if all had ended together."""
    sources = [scaled(peer, DATA, rate=rate) for peer, rate in ((A, 1e6), (B, 6e6), (C, 3e6))]
    download = Download(tmp_path, Transport(*sources))
    run(download.fetch())
    assert download.took_s < 1.25 * len(DATA) * SCALE / 1e7
    assert download.transport.moved < 1.05 * len(DATA)


@pytest.mark.parametrize("silent_after", [0, 100, 5 * CHUNK + 17, 16 * CHUNK - 1000])
def test_a_silent_source_loses_its_range(tmp_path, silent_after):
    silent = scaled(A, DATA, silent_after=silent_after)
    download = Download(tmp_path, Transport(silent, scaled(B, DATA)))
    run(download.fetch())
    assert download.took_s < 4.3 + blob_chunks.SILENT_S
    assert download.transport.moved < 1.05 * len(DATA)


def test_silent_sources_are_replaced(tmp_path):
    silent = [scaled(peer, DATA, silent_after=CHUNK // 2) for peer in (A, B, C, D)]
    download = Download(tmp_path, Transport(*silent, scaled(E, DATA)))
    assert run(download.fetch()) == E
    assert download.took_s < 25
    assert download.lies == []


def test_broken_missing_and_busy_ones_are_replaced(tmp_path):
    bad = [scaled(A, DATA, broken_after=0), scaled(B, DATA, status=503), scaled(C, DATA, status=404)]
    download = Download(tmp_path, Transport(*bad, scaled(D, DATA)))
    assert run(download.fetch()) == D
    assert download.lies == []


def test_a_flaky_source_alone_gives_all_of_it(tmp_path):
    """It disconnects in every second chunk, and is retried while it makes progress."""
    flaky = scaled(A, DATA, broken_after=CHUNK + PIECE)
    download = Download(tmp_path, Transport(flaky))
    run(download.fetch())
    assert len(flaky.asked) >= 40
    assert download.transport.moved < 1.1 * len(DATA)


def test_a_source_without_progress_is_not_retried(tmp_path):
    broken = scaled(A, DATA, broken_after=PIECE)
    download = Download(tmp_path, Transport(broken))
    with pytest.raises(UnreachableError, match="connection was lost"):
        run(download.fetch())
    assert len(broken.asked) == 1


def test_the_timeout_covers_all_sources(tmp_path):
    slow = [scaled(peer, DATA, rate=1e5) for peer in (A, B)]
    download = Download(tmp_path, Transport(*slow))
    with pytest.raises(UnreachableError, match="in time"):
        run(download.fetch(timeout_s=30.0))
    assert sum(len(source.asked) for source in slow) >= 2
    assert (tmp_path / f"{BLOB}.part").stat().st_size > 0


def test_the_next_one_is_asked_for_hashes_when_the_first_is_slow(tmp_path):
    download = Download(tmp_path, Transport(scaled(A, DATA, latency_s=30.0), scaled(B, DATA)))
    assert run(download.fetch()) == B
    assert download.took_s < 1.1 + 4.3 + blob_chunks.SILENT_S


# -- liars -----------------------------------------------------------------------------------------


@pytest.mark.attack
@pytest.mark.parametrize("seed", range(8))
def test_good_flaky_and_lying_together(tmp_path, seed):
    rng = random.Random(seed)
    wrong = frozenset(rng.sample(range(41), 30))
    sources = [
        scaled(A, DATA, rate=rng.uniform(2e6, 2e7)),
        scaled(B, DATA, rate=rng.uniform(2e6, 2e7), broken_after=rng.randrange(CHUNK, 9 * CHUNK)),
        scaled(C, DATA, rate=rng.uniform(2e6, 2e7), wrong=wrong),
    ]
    rng.shuffle(sources)
    download = Download(tmp_path, Transport(*sources))
    assert run(download.fetch()) != C
    assert download.lies == [(C, Offence.WRONG_BYTES)]
    assert download.transport.moved < 1.2 * len(DATA)


@pytest.mark.attack
def test_a_liar_is_not_asked_again(tmp_path):
    liar = scaled(A, DATA, rate=1e8, wrong=frozenset([5]))
    download = Download(tmp_path, Transport(liar, scaled(B, DATA)))
    run(download.fetch())
    assert download.lies == [(A, Offence.WRONG_BYTES)]
    assert len(liar.asked) == 1
    assert download.transport.moved <= len(DATA) + CHUNK + 82 * 32


@pytest.mark.attack
def test_a_download_from_liars_only_fails(tmp_path):
    liars = [scaled(peer, DATA, wrong=frozenset(range(41))) for peer in (A, B)]
    download = Download(tmp_path, Transport(*liars))
    with pytest.raises(UnreachableError, match="could not download the weights"):
        run(download.fetch())
    assert {peer for peer, _ in download.lies} == {A, B}
    assert not (tmp_path / BLOB).exists()


@pytest.mark.attack
def test_a_source_with_wrong_hashes_is_not_asked_for_chunks(tmp_path):
    liar = scaled(A, bytes(len(DATA)))
    download = Download(tmp_path, Transport(liar, scaled(B, DATA)))
    assert run(download.fetch()) == B
    assert download.lies == [(A, Offence.WRONG_BYTES)]
    assert liar.asked == []


# -- kills -----------------------------------------------------------------------------------------


@pytest.mark.parametrize("seeds", [range(25), pytest.param(range(25, 100), marks=pytest.mark.thorough)])
def test_kills_at_random_points(tmp_path, monkeypatch, seeds):
    """Each download is killed once at a random point, and transfers at most 1.1 times the blob's size.

    Measured with all these seeds: 1.03 times on average, 1.06 at worst.
    """
    monkeypatch.setattr(limits, "BLOB_CHUNK_BYTES", 4 * limits.KIB)
    monkeypatch.setattr("tests.net.virtual.PIECE_BYTES", limits.KIB)
    for seed in seeds:
        rng = random.Random(seed)
        size = rng.randrange(33 * 4 * limits.KIB, 80 * 4 * limits.KIB)
        data = DATA[seed : seed + size]
        rates = [rng.uniform(1e5, 4e5) for _ in range(rng.randint(1, 4))]
        sources = [Source(PeerId(bytes([i]) * 32), data, rate=rate) for i, rate in enumerate(rates)]
        blob = hash_blob(data)
        transport = Transport(*sources)
        at_s = 0.04 + rng.random() * size / sum(rates)  # allow for two round trips
        run(Download(tmp_path, transport, data, blob).kill_at(at_s))
        before = transport.moved
        assert not (tmp_path / blob).exists() or at_s > size / sum(rates), f"seed {seed}"
        run(Download(tmp_path, transport, data, blob).fetch())
        assert transport.moved <= 1.1 * size, f"seed {seed}: {before} of {size} before the kill"


def test_killed_again_and_again(tmp_path):
    """Each of twenty kills costs at most a chunk of each source."""
    transport = Transport(scaled(A, DATA), scaled(B, DATA))
    rng = random.Random(11)
    for _ in range(20):
        run(Download(tmp_path, transport).kill_at(rng.uniform(0.05, 0.2)))
    run(Download(tmp_path, transport).fetch())
    assert transport.moved <= len(DATA) + 20 * 2 * CHUNK + 21 * 41 * 32


def test_a_fetch_deletes_abandoned_parts(tmp_path):
    stale = tmp_path / f"{'0' * 64}.part"
    stale.touch()
    os.utime(stale, (0, 0))
    run(Download(tmp_path, Transport(scaled(A, DATA))).fetch())
    assert [path.name for path in tmp_path.iterdir()] == [BLOB]


def test_a_blob_has_only_one_writer(tmp_path):
    async def twice() -> None:
        transport = Transport(scaled(A, DATA))
        first = asyncio.create_task(Download(tmp_path, transport).fetch())
        await asyncio.sleep(1.0)
        with pytest.raises(LocalProtocolError, match="twice at once"):
            await Download(tmp_path, transport).fetch()
        await first

    run(twice())
