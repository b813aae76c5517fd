"""Chunks are assigned in order, and a slow source loses those it cannot deliver in time."""

from p2ptrain.net.blobs.chunks import GRACE_S, RANGE_CHUNKS, SILENT_S, ChunkAssignment, ChunkScheduler
from p2ptrain.protocol import limits
from p2ptrain.protocol.types import PeerId

MIB = limits.MIB
A, B, C = (PeerId(bytes([number]) * 32) for number in range(1, 4))


def chunks(work: ChunkAssignment | None) -> list[int]:
    return list(range(work.next, work.stop)) if work else []


def give(work: ChunkAssignment, count: int, now: float) -> None:
    """Record the delivery of whole chunks."""
    for _ in range(count):
        work.record_bytes(MIB, now)
        work.record_chunk()


def test_missing_chunks_are_assigned_in_ranges():
    plan = ChunkScheduler([0, 1, 2, 7, 8, *range(20, 45)])
    works = [plan.assign(A, 0.0) for _ in range(4)]
    assert [chunks(work) for work in works] == [[0, 1, 2], [7, 8], [*range(20, 36)], [*range(36, 45)]]
    assert len(chunks(works[2])) == RANGE_CHUNKS


def test_undelivered_chunks_are_reassigned():
    plan = ChunkScheduler(range(6))
    work = plan.assign(A, 0.0)
    give(work, 2, 1.0)
    plan.end(work, 1.0)
    assert not plan.done
    rest = plan.assign(B, 1.0)
    assert chunks(rest) == [2, 3, 4, 5]
    give(rest, 4, 2.0)
    plan.end(rest, 2.0)
    assert plan.done
    assert plan.assign(A, 2.0) is None


def test_a_new_source_has_a_grace_period():
    plan = ChunkScheduler(range(16))
    plan.assign(A, 0.0)
    assert plan.assign(B, 0.9 * GRACE_S) is None


def test_a_nearly_finished_source_keeps_its_range():
    plan = ChunkScheduler(range(16))
    give(plan.assign(A, 0.0), 14, 2.0)
    assert plan.assign(B, 2.0) is None


def test_two_of_unknown_speed_share():
    plan = ChunkScheduler(range(11))
    work = plan.assign(A, 0.0)
    give(work, 2, 2.0)
    assert chunks(plan.assign(B, 2.0)) == [7, 8, 9, 10]
    assert chunks(work) == [2, 3, 4, 5, 6]


def test_the_faster_takes_more():
    """B is three times as fast as A. The chunk in flight stays with A."""
    plan = ChunkScheduler(range(32))
    slow, fast = plan.assign(A, 0.0), plan.assign(B, 0.0)
    give(slow, 5, 5.0)
    give(fast, 16, 5.0)
    plan.end(fast, 5.0)
    assert chunks(plan.assign(B, 5.0)) == [9, 10, 11, 12, 13, 14, 15]
    assert chunks(slow) == [5, 6, 7, 8]
    assert not slow.lost


def test_the_last_chunk_of_a_slow_one_is_fetched_again():
    plan = ChunkScheduler(range(17))
    fast, slow = plan.assign(A, 0.0), plan.assign(B, 0.0)
    told = []
    slow.abandon = lambda: told.append(True)
    slow.record_bytes(1000, 2.0)
    give(fast, 16, 2.0)
    plan.end(fast, 2.0)
    work = plan.assign(A, 2.0)
    assert chunks(work) == [16]
    assert slow.lost
    assert told == [True]
    plan.end(slow, 2.0)
    assert plan.assign(B, 3.5) is None  # B does not take it back
    work.record_bytes(MIB // 20, 3.5)
    assert plan.assign(B, 3.5) is None
    assert not plan.done


def test_a_silent_source_loses_everything():
    """However fast it was before."""
    plan = ChunkScheduler(range(16))
    work = plan.assign(A, 0.0)
    give(work, 15, 1.0)
    assert plan.assign(B, 1.0 + 0.9 * SILENT_S) is None
    assert chunks(plan.assign(B, 1.0 + SILENT_S)) == [15]
    assert work.lost
