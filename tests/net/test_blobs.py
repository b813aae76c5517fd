"""Weights arrive intact or not at all, with little overhead."""

import asyncio
import contextlib
import os
import random
import ssl
from types import SimpleNamespace
from unittest.mock import patch

import aiohttp
import pytest

from p2ptrain.net.blobs import chunks as blob_chunks
from p2ptrain.net.blobs import server as blob_server
from p2ptrain.net.blobs.fetch import fetch, fetch_from_any
from p2ptrain.net.reach.client import ask
from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import (
    LocalProtocolError,
    Offence,
    P2PTrainError,
    RefusedError,
    RemoteProtocolError,
    UnreachableError,
    WeightsError,
)
from p2ptrain.protocol.types import BlobId, Ref, blob_id, chunk_count, chunk_digest, hash_blob
from tests.net.conftest import CHUNK

MIB = limits.MIB
LARGE = 24 * MIB
"""More than the buffers of a connection hold."""


class Store:
    """A node with blobs to give, and a reader with a folder to fill."""

    def __init__(self, swarm, tmp_path) -> None:
        self.swarm = swarm
        self.folder = tmp_path / "given"
        self.folder.mkdir()
        self.fetched = tmp_path / "fetched"
        self.fetched.mkdir()

    async def start(self) -> None:
        self.source = await self.swarm.node(blobs=self.folder)
        self.reader = await self.swarm.node()
        self.reader.transport.learn(self.source.peer, self.source.addresses)

    def put(self, size: int, seed: int = 1) -> tuple[BlobId, bytes]:
        block = random.Random(seed).randbytes(100_003)  # a prime length, so that all chunks differ
        data = (block * (size // len(block) + 1))[:size]
        blob = hash_blob(data)
        (self.folder / blob).write_bytes(data)
        return blob, data

    def put_large(self) -> BlobId:
        """Offer `LARGE` zeros, without writing or hashing them all."""
        blob = blob_id(LARGE, [chunk_digest(bytes(CHUNK))] * chunk_count(LARGE))
        with (self.folder / blob).open("wb") as zeros:
            zeros.truncate(LARGE)
        return blob

    async def fetch(self, blob: BlobId, size: int, timeout_s: float = 20.0) -> None:
        await fetch(self.reader.transport, self.source.peer, blob, size, self.fetched, timeout_s)

    @property
    def moved(self) -> int:
        return self.reader.transport.traffic.total.blobs_down


@pytest.fixture
async def store(swarm, tmp_path, monkeypatch, small_chunks):
    monkeypatch.setattr("p2ptrain.net.channel.server.SHUTDOWN_S", 0.1)
    store = Store(swarm, tmp_path)
    await store.start()
    return store


# -- the id ----------------------------------------------------------------------------------------


def test_the_id_is_fixed():
    """PROTOCOL: SHA-256("p2ptrain-blob-v1\\0" | size u64 | chunk u32 | SHA-256 of each chunk)."""
    assert hash_blob(b"a" * 3_000_000) == "2ec907da52f5623206881b455a2f9a1d75a95297f1a9e32554d5aff08bdb933b"
    assert hash_blob(memoryview(b"a" * 3_000_000)) == hash_blob(bytearray(b"a" * 3_000_000))
    assert hash_blob(b"") == blob_id(0, [])
    assert [chunk_count(size) for size in (0, 1, MIB, MIB + 1)] == [0, 1, 1, 2]


# -- the way through -------------------------------------------------------------------------------


@pytest.mark.parametrize("size", [1, CHUNK, 3 * CHUNK + CHUNK // 2, 17 * CHUNK + 5])
async def test_round_trip(store, size):
    blob, data = store.put(size)
    await store.fetch(blob, size)
    assert (store.fetched / blob).read_bytes() == data
    assert [path.name for path in store.fetched.iterdir()] == [blob]
    assert size <= store.moved <= size + 32 * chunk_count(size)
    assert store.source.transport.traffic.of(store.reader.peer).blobs_up == store.moved
    moved = store.moved
    await store.fetch(blob, size)
    assert store.moved == moved


async def test_round_trip_with_chunks_of_the_real_size(store, monkeypatch):
    monkeypatch.undo()
    blob, data = store.put(2 * MIB + 5)
    await store.fetch(blob, len(data))
    assert (store.fetched / blob).read_bytes() == data
    assert store.moved == len(data) + 3 * 32


@pytest.mark.parametrize(("size", "requests"), [(1, 1), (CHUNK, 1), (CHUNK + 1, 2)])
async def test_a_blob_of_one_chunk_takes_one_request(store, size, requests):
    blob, data = store.put(size)
    with patch.object(store.reader.transport, "get", wraps=store.reader.transport.get) as get:
        await store.fetch(blob, size)
    assert get.call_count == requests
    assert (store.fetched / blob).read_bytes() == data


async def test_a_small_blob_has_a_chunk_list_too(store):
    blob, data = store.put(100)
    reply = await ask(store.reader.transport, "GET", store.source.peer, f"/blob/{blob}/chunks", bytes_max=32)
    assert reply == (200, chunk_digest(data))


@pytest.mark.parametrize("claimed", [99, 101])
async def test_a_wrong_size_for_a_small_blob_is_not_blamed_on_the_source(store, claimed):
    blob, _ = store.put(100)
    with pytest.raises(WeightsError):
        await store.fetch(blob, claimed)


async def test_a_request_for_a_missing_small_blob_is_reported(store):
    missed = []
    store.source.transport.blobs.missed = missed.append
    with pytest.raises(RefusedError):
        await store.fetch(hash_blob(b"x"), 1)
    assert set(missed) == {hash_blob(b"x")}


@pytest.fixture
def hashed(monkeypatch) -> list[int]:
    """The sizes of all chunks that servers and downloads hash."""
    sizes = []
    for module in (blob_server, blob_chunks):
        monkeypatch.setattr(
            module, "chunk_digest", lambda data: sizes.append(len(data)) or chunk_digest(data)
        )
    return sizes


@pytest.mark.parametrize("size", [100, 2 * CHUNK + 1])
async def test_a_downloaded_blob_is_served_without_hashing_it_again(store, hashed, tmp_path, size):
    blob, _ = store.put(size)
    middle = await store.swarm.node(blobs=tmp_path)
    middle.transport.learn(store.source.peer, store.source.addresses)
    store.reader.transport.learn(middle.peer, middle.addresses)
    await fetch(middle.transport, store.source.peer, blob, size, tmp_path, 20.0)
    await fetch(store.reader.transport, middle.peer, blob, size, store.fetched, 20.0)
    assert sum(hashed) == 3 * size  # once on each node


@pytest.mark.parametrize("correct", [True, False])
async def test_hashes_from_the_writer_are_used_if_they_match(store, hashed, correct):
    blob, data = store.put(100)
    store.source.transport.chunk_lists.remember(blob, 100, chunk_digest(data if correct else b""))
    await store.fetch(blob, 100)
    assert len(hashed) == (1 if correct else 2)


async def test_resume_after_cuts_at_random_points(store):
    size = 48 * CHUNK + 77
    blob, data = store.put(size)
    rng = random.Random(3)
    for _ in range(3):
        stop_at = store.moved + rng.randrange(2 * CHUNK, 6 * CHUNK)
        work = asyncio.create_task(store.fetch(blob, size))
        while store.moved < stop_at and not work.done():
            await asyncio.sleep(0)
        work.cancel()
        with pytest.raises(asyncio.CancelledError):
            await work
        assert not (store.fetched / blob).exists()
    await store.fetch(blob, size)
    assert (store.fetched / blob).read_bytes() == data
    assert store.moved <= 1.1 * size + blob_chunks.RANGE_CHUNKS * CHUNK / 2


async def test_resume_after_the_source_died(store, attacks):
    size = 32 * CHUNK
    blob, data = store.put(size)
    async with attacks.Wire(store.source.transport.port) as wire:
        store.reader.transport.learn(store.source.peer, [wire.address])
        wire.cut_after = 16 * CHUNK
        with pytest.raises(UnreachableError, match="stopped sending"):
            await store.fetch(blob, size)
    store.reader.transport.learn(store.source.peer, store.source.addresses)
    await store.fetch(blob, size)
    assert (store.fetched / blob).read_bytes() == data
    assert store.moved <= 1.1 * size + CHUNK


async def test_a_damaged_part_is_mended(store):
    size = 3 * CHUNK
    blob, data = store.put(size)
    part = bytearray(data)
    part[CHUNK + 5] ^= 1
    (store.fetched / f"{blob}.part").write_bytes(part + b"too long")
    await store.fetch(blob, size)
    assert (store.fetched / blob).read_bytes() == data
    assert store.moved < 1.1 * CHUNK


# -- liars -----------------------------------------------------------------------------------------


@pytest.mark.attack
async def test_a_wrong_chunk_is_found(store):
    size = 3 * CHUNK
    blob, data = store.put(size)
    await store.fetch(blob, size)
    (store.fetched / blob).unlink()
    wrong = bytearray(data)
    wrong[2 * CHUNK + 9] ^= 1
    (store.folder / blob).write_bytes(wrong)
    with pytest.raises(RemoteProtocolError, match="chunk 2 does not match") as error:
        await store.fetch(blob, size)
    assert error.value.offence is Offence.WRONG_BYTES
    assert [path.name for path in store.fetched.iterdir()] == [f"{blob}.part"]
    assert (store.fetched / f"{blob}.part").read_bytes() == data[: 2 * CHUNK]


@pytest.mark.attack
async def test_a_wrong_list_is_found(store, monkeypatch):
    blob, _ = store.put(2 * CHUNK)
    monkeypatch.setattr(blob_server.ChunkLists, "of", lambda *_: asyncio.sleep(0, (2 * CHUNK, bytes(64))))
    with pytest.raises(RemoteProtocolError, match="hashes"):
        await store.fetch(blob, 2 * CHUNK)
    assert list(store.fetched.iterdir()) == []


@pytest.mark.attack
@pytest.mark.parametrize("claimed", [CHUNK, 2 * CHUNK + 1, 2 * CHUNK - 1, 16 * limits.GIB])
async def test_a_wrong_size_is_noticed_early_and_not_blamed_on_the_source(store, claimed):
    """Any peer can offer another's weights with a wrong size. The honest source is not at fault."""
    blob, _ = store.put(2 * CHUNK)
    with pytest.raises(WeightsError, match="size"):
        await store.fetch(blob, claimed)
    assert store.moved <= 64
    assert list(store.fetched.iterdir()) == []


@pytest.mark.parametrize("claimed", [0, -1, limits.BLOB_BYTES_MAX + 1])
async def test_an_impossible_size_is_our_own_fault(store, claimed):
    blob, _ = store.put(5)
    with pytest.raises(LocalProtocolError):
        await store.fetch(blob, claimed)


async def test_concurrent_requests_hash_a_blob_once(store, hashed):
    """This happens in every round, and one thread per reader would take cores from training."""
    blob, _ = store.put(2 * CHUNK)
    readers = [store.reader, *[await store.swarm.node() for _ in range(3)]]
    for reader in readers:
        reader.transport.learn(store.source.peer, store.source.addresses)
    path = f"/blob/{blob}/chunks"
    answers = [ask(reader.transport, "GET", store.source.peer, path, bytes_max=64) for reader in readers]
    assert {answer.status for answer in await asyncio.gather(*answers)} == {200}
    assert sum(hashed) == 2 * CHUNK


@pytest.mark.attack
async def test_a_damaged_file_is_not_served(store):
    blob = BlobId(Ref("0" * 64))
    (store.folder / blob).write_bytes(b"something else")
    with pytest.raises(RefusedError, match="no longer has"):
        await store.fetch(blob, 14)


async def test_the_next_source_resumes(store, tmp_path):
    """The first source is offline, the second lacks the blob, the third lies and the last completes it."""
    size = 4 * CHUNK
    blob, data = store.put(size)
    lying = tmp_path / "lying"
    lying.mkdir()
    (lying / blob).write_bytes(data)
    liar = await store.swarm.node(blobs=lying)
    store.reader.transport.learn(liar.peer, liar.addresses)
    async with store.reader.transport.get(liar.peer, f"/blob/{blob}/chunks") as answer:
        assert answer.status == 200
    (lying / blob).write_bytes(data[: 2 * CHUNK] + bytes(2 * CHUNK))
    dead, empty = await store.swarm.node(), await store.swarm.node(blobs=store.fetched)
    store.reader.transport.learn(empty.peer, empty.addresses)
    lies = []
    source = await fetch_from_any(
        store.reader.transport,
        [dead.peer, empty.peer, liar.peer, store.source.peer],
        blob,
        size,
        store.fetched,
        20.0,
        lambda peer, error: lies.append((peer, error.offence)),
    )
    assert source == store.source.peer
    assert lies == [(liar.peer, Offence.WRONG_BYTES)]
    assert (store.fetched / blob).read_bytes() == data
    assert store.reader.transport.traffic.of(source).blobs_down < 2.1 * CHUNK


async def test_no_source_has_the_blob(store):
    with pytest.raises(
        UnreachableError, match=r"could not download the weights: .* no longer has these weights"
    ):
        await fetch_from_any(
            store.reader.transport,
            [store.source.peer],
            BlobId(Ref("1" * 64)),
            5,
            store.fetched,
            20.0,
            lambda *_: pytest.fail("an honest peer was blamed"),
        )


# -- bounds ----------------------------------------------------------------------------------------


async def test_a_slow_source_times_out(store, monkeypatch):
    blob, _ = store.put(2 * CHUNK)

    async def stall(*_):
        await asyncio.sleep(10)

    monkeypatch.setattr(blob_server.BlobServer, "_stream", stall)
    with pytest.raises(UnreachableError, match="in time"):
        await store.fetch(blob, 2 * CHUNK, timeout_s=0.1)


async def test_a_stalled_reader_is_dropped(store, monkeypatch, until):
    monkeypatch.setattr(blob_server, "STALLED_S", 0.1)
    blob = store.put_large()
    async with store.reader.transport.get(store.source.peer, f"/blob/{blob}") as answer:
        assert answer.status == 200
        await until(lambda: not store.source.transport.blobs._transfers)
        with pytest.raises(Exception, match=r"ayload|onnection"):
            await answer.content.readexactly(LARGE)


async def test_transfers_are_limited(store, monkeypatch):
    monkeypatch.setattr(blob_server, "TRANSFERS_PER_PEER_MAX", 1)
    blob = store.put_large()
    async with store.reader.transport.get(store.source.peer, f"/blob/{blob}") as answer:
        assert answer.status == 200
        with pytest.raises(RefusedError, match="is busy"):
            await store.fetch(blob, LARGE)


async def test_total_transfers_are_limited(store, monkeypatch, until):
    """With one slot, the second reader is refused and the first continues."""
    monkeypatch.setattr(blob_server, "TRANSFERS_MAX", 1)
    blob, first = store.put_large(), await store.swarm.node()
    first.transport.learn(store.source.peer, store.source.addresses)
    async with first.transport.get(store.source.peer, f"/blob/{blob}") as answer:
        assert answer.status == 200
        for path in (f"/blob/{blob}", f"/blob/{blob}/chunks"):
            async with store.reader.transport.get(store.source.peer, path) as refused:
                assert refused.status == 503
        assert sum([len(piece) async for piece in answer.content.iter_any()]) == LARGE
    await until(lambda: not store.source.transport.blobs._transfers)
    await store.fetch(store.put(100)[0], 100)


@pytest.mark.attack
async def test_under_a_low_limit_one_member_cannot_take_all_slots(store):
    store.source.transport.bandwidth.up.bytes_per_s = 64.0 * limits.KIB
    blob = store.put_large()
    other = await store.swarm.node()
    other.transport.learn(store.source.peer, store.source.addresses)
    async with contextlib.AsyncExitStack() as readers:
        for node in [store.reader] * 8 + [other]:
            get = node.transport.get(store.source.peer, f"/blob/{blob}")
            status = (await readers.enter_async_context(get)).status
        assert status == 200


async def test_under_a_low_limit_no_reader_times_out(store, monkeypatch):
    monkeypatch.setattr(blob_server, "TRANSFERS_PER_PEER_MAX", 8)
    cap = store.source.transport.bandwidth.up
    cap.bytes_per_s = 32.0 * limits.KIB
    blob = store.put_large()
    async with contextlib.AsyncExitStack() as readers:
        gets = [store.reader.transport.get(store.source.peer, f"/blob/{blob}") for _ in range(8)]
        statuses = [(await readers.enter_async_context(get)).status for get in gets]
        turn_s = statuses.count(200) * cap.piece_bytes(blob_server.WRITE_BYTES) / cap.bytes_per_s
        assert 0 < turn_s < blob_chunks.SILENT_S


@pytest.mark.attack
async def test_a_peer_that_is_turned_away_gets_no_more(store):
    blob = store.put_large()
    async with store.reader.transport.get(store.source.peer, f"/blob/{blob}") as answer:
        await answer.content.readexactly(1000)
        store.source.banned.add(store.reader.peer)
        with pytest.raises(aiohttp.ClientPayloadError):
            await answer.read()


async def test_a_peer_gets_a_large_piece_only_a_few_times(store):
    blob, _ = store.put(2 * MIB)
    other, _ = store.put(2 * MIB, seed=2)
    (store.folder / "pieces").mkdir()
    (store.folder / blob).rename(store.folder / "pieces" / blob)

    async def status(name):
        async with store.reader.transport.get(store.source.peer, f"/blob/{name}") as answer:
            await answer.read()
            return answer.status

    assert [await status(blob) for _ in range(5)] == [200] * 4 + [429]
    assert [await status(other) for _ in range(5)] == [200] * 5


async def test_ranges(store):
    blob, data = store.put(100)
    for asked, status, length in (
        ("bytes=0-9", 206, 10),
        ("bytes=90-", 206, 10),
        ("bytes=-5", 206, 5),
        ("bytes=95-9999", 206, 5),
        ("bytes=100-", 416, None),
        ("bytes=9-3", 416, None),
        ("bytes=0-1,5-6", 416, None),
        ("lines=0-1", 416, None),
        ("bytes=0-" + "9" * 5000, 416, None),
    ):
        get = store.reader.transport.get(store.source.peer, f"/blob/{blob}", {"Range": asked})
        async with get as answer:
            assert answer.status == status, asked
            if length:
                body = await answer.read()
                assert len(body) == length
                assert body in data


async def test_non_members_get_nothing(store, other_swarm, attacks):
    blob, _ = store.put(1000)
    request = f"GET /v3/blob/{blob} HTTP/1.1\r\nHost: x\r\n\r\n".encode()
    stranger = other_swarm.certify(store.reader.identity)
    for membership in (None, stranger):
        context = attacks.careless(ssl.PROTOCOL_TLS_CLIENT, store.reader.identity, membership)
        assert await attacks.exchange(store.source.transport.port, context, store.source.peer, request) == b""


async def test_lack_of_disk_space_is_reported_before_the_transfer(store, monkeypatch):
    blob, _ = store.put(2 * CHUNK)
    monkeypatch.setattr(blob_chunks.shutil, "disk_usage", lambda _: SimpleNamespace(free=CHUNK))
    with pytest.raises(P2PTrainError, match="No space left on device"):
        await store.fetch(blob, 2 * CHUNK)
    assert store.moved == 64


async def test_a_full_disk_is_reported(store, monkeypatch):
    blob, _ = store.put(100)

    def full(_: int) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(os, "fsync", full)
    with pytest.raises(P2PTrainError, match="No space left on device") as error:
        await store.fetch(blob, 100)
    assert error.value.hint == "make room on the disk"
