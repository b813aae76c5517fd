"""The blob index is bounded, and never drops the blob on offer."""

from p2ptrain.membership.blob_index import HOLDERS_MAX, BlobIndex
from p2ptrain.protocol import limits
from p2ptrain.protocol.effects import Drop, Fetch, Note
from tests.helpers import blob, peer


def test_the_least_recently_used_blob_goes_first() -> None:
    blobs = BlobIndex()
    for number in range(limits.HELD_BLOBS_MAX):
        assert blobs.hold(blob(number)) == []
    assert blobs.hold(blob(0)) == []
    assert blobs.hold(blob(99)) == [Drop(blob(1))]


def test_the_pinned_blob_is_kept_in_addition_to_the_limit() -> None:
    blobs = BlobIndex()
    blobs.hold(blob(0))
    blobs.pin(blob(0))
    for number in range(1, limits.HELD_BLOBS_MAX + 1):
        assert blobs.hold(blob(number)) == []
    for number in range(100, 200):
        assert blob(0) not in [effect.blob for effect in blobs.hold(blob(number)) if isinstance(effect, Drop)]
    assert blob(0) in blobs.held
    assert len(blobs.held) == limits.HELD_BLOBS_MAX + 1


def test_the_blob_that_was_pinned_before_may_go() -> None:
    blobs = BlobIndex()
    for number in (0, 1):
        blobs.hold(blob(number))
        blobs.pin(blob(number))
    for number in range(100, 100 + limits.HELD_BLOBS_MAX):
        blobs.hold(blob(number))
    assert blob(0) not in blobs.held
    assert blob(1) in blobs.held


def test_an_absent_pinned_blob_takes_no_room() -> None:
    blobs = BlobIndex()
    blobs.pin(blob(999))
    for number in range(50):
        blobs.hold(blob(number))
    assert len(blobs.held) == limits.HELD_BLOBS_MAX


def test_a_full_disk_keeps_what_was_used_last_and_what_is_pinned() -> None:
    blobs = BlobIndex()
    for number in range(limits.HELD_BLOBS_MAX):
        blobs.hold(blob(number))
    blobs.pin(blob(0))
    note, *dropped = blobs.make_room()
    assert note == Note("thinned", {"count": len(dropped)})
    kept = [0, *range(limits.HELD_BLOBS_MAX - limits.CROWDED_BLOBS_MAX, limits.HELD_BLOBS_MAX)]
    assert list(blobs.held) == [blob(number) for number in kept]
    assert blobs.make_room() == []


def test_few_fetches_run_at_once() -> None:
    def fetch(number: int) -> Fetch:
        return Fetch(blob(number), 64, (peer(1),), 1.0)

    blobs = BlobIndex()
    for number in range(limits.FETCHES_MAX):
        assert blobs.begin_fetch(fetch(number)) == ""
        assert blobs.is_fetching(blob(number))
    assert blobs.begin_fetch(fetch(99))
    assert blobs.end_fetch(blob(0))
    assert not blobs.is_fetching(blob(0))
    assert blobs.begin_fetch(fetch(99)) == ""


def test_an_unknown_fetch_is_not_awaited() -> None:
    assert not BlobIndex().end_fetch(blob(0))


def test_holders_are_bounded_in_both_directions() -> None:
    blobs = BlobIndex()
    for number in range(2 * HOLDERS_MAX):
        blobs.add_holder(blob(0), peer(number))
        blobs.add_holder(blob(0), peer(number))
    assert blobs.holders(blob(0)) == [peer(number) for number in range(HOLDERS_MAX)]
    for number in range(2 * limits.REPORTS_MAX):
        blobs.add_holder(blob(number), peer(1))
    assert sum(bool(blobs.holders(blob(n))) for n in range(2 * limits.REPORTS_MAX)) <= limits.REPORTS_MAX
    assert blobs.holders(blob(2 * limits.REPORTS_MAX - 1)) == [peer(1)]


def test_a_blob_is_dropped_unless_it_is_pinned() -> None:
    blobs = BlobIndex()
    for number in (0, 1):
        blobs.hold(blob(number))
    blobs.pin(blob(0))
    assert blobs.drop(blob(0)) == []
    assert blobs.drop(blob(1)) == [Drop(blob(1))]
    assert blobs.drop(blob(1)) == []
    assert list(blobs.held) == [blob(0)]
