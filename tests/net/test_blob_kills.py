"""Downloads resume cheaply after kill -9, and liars are not asked again."""

import sys

import pytest

from p2ptrain.net.blobs.fetch import LIARS_MAX, Liars
from p2ptrain.protocol import limits
from p2ptrain.protocol.types import BlobId, PeerId, Ref
from tests.net.kill_fetch import TIMES_MAX, kill_many

BLOB = BlobId(Ref("0" * 64))


@pytest.mark.skipif(sys.platform == "win32", reason="kill -9")
@pytest.mark.parametrize("seed", [7, pytest.param(8, marks=pytest.mark.thorough)])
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
