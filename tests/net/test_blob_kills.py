"""Downloads resume cheaply after kill -9, and liars are not asked again."""

import os
import sys

import pytest

from p2ptrain.net.blobs.chunks import part_path
from p2ptrain.net.blobs.fetch import LIARS_MAX, Liars, fetch
from p2ptrain.net.channel.traffic import Bandwidth
from p2ptrain.protocol import limits
from p2ptrain.protocol.types import DIGEST_BYTES, BlobId, PeerId, Ref, hash_blob
from tests.net.kill_fetch import TIMES_MAX, kill_many, start_reader

BLOB = BlobId(Ref("0" * 64))


@pytest.mark.skipif(sys.platform == "win32", reason="kill -9")
async def test_a_killed_reader_loses_no_chunk_that_it_wrote(swarm, tmp_path, until):
    given, taken, issuer = tmp_path / "given", tmp_path / "taken", tmp_path / "issuer"
    given.mkdir()
    taken.mkdir()
    issuer.write_bytes(swarm.issuer.encode())
    data = os.urandom(5 * limits.MIB + 5)
    blob = hash_blob(data)
    (given / blob).write_bytes(data)
    source, second = await swarm.node(blobs=given, bandwidth=Bandwidth(up_mbit=8.0)), await swarm.node()
    part = part_path(taken, blob)
    first = await start_reader(issuer, source.peer, source.addresses[0], blob, len(data), taken)
    try:
        await until(lambda: part.exists() and part.stat().st_size >= limits.MIB, timeout_s=60.0)
    finally:
        first.kill()
        await first.wait()
    kept = part.stat().st_size // limits.MIB * limits.MIB
    source.transport.bound(0.0, 0.0, is_blocked=False)
    second.transport.learn(source.peer, source.addresses)
    await fetch(second.transport, source.peer, blob, len(data), taken, 60.0)
    assert [(path.name, path.read_bytes()) for path in taken.iterdir()] == [(blob, data)]
    assert second.transport.traffic.total.blobs_down == len(data) - kept + 6 * DIGEST_BYTES


@pytest.mark.thorough
@pytest.mark.skipif(sys.platform == "win32", reason="kill -9")
@pytest.mark.parametrize("seed", [7, 8])
async def test_a_reader_killed_at_random_points(tmp_path, seed):
    """A sample of `python -m tests.net.kill_fetch` at 100 Mbit/s."""
    times = await kill_many(tmp_path, kills=1, seed=seed, size=36 * limits.MIB + 5, mbit=100.0)
    assert max(times) <= TIMES_MAX


def peer(number: int) -> PeerId:
    return PeerId(number.to_bytes(32))


@pytest.mark.attack
def test_liars_are_left_out_for_their_blob_only():
    liars = Liars()
    liars.add(BLOB, peer(1))
    assert liars.without(BLOB, [peer(2), peer(1), peer(3)]) == (peer(2), peer(3))
    assert liars.without(BlobId(Ref("1" * 64)), [peer(1)]) == (peer(1),)


@pytest.mark.attack
def test_the_record_of_liars_is_bounded():
    liars, blobs = Liars(), [BlobId(Ref(f"{number + 1:064x}")) for number in range(10 * limits.REPORTS_MAX)]
    for number in range(10 * limits.REPORTS_MAX):
        liars.add(blobs[number], peer(number))
        liars.add(BLOB, peer(number))
    assert sum(not liars.without(blob, [peer(n)]) for n, blob in enumerate(blobs)) == limits.REPORTS_MAX - 1
    kept = [number for number in range(10 * limits.REPORTS_MAX) if not liars.without(BLOB, [peer(number)])]
    assert kept == [*range(10 * limits.REPORTS_MAX)][-LIARS_MAX:]
