"""The download queue and the backoff for failed offers."""

from p2ptrain.coordination.download_queue import TRIED_MAX, TRIES, WAITING_MAX, DownloadQueue, OfferBackoff
from p2ptrain.protocol.effects import Effect, Fetch
from p2ptrain.protocol.types import BlobId
from tests.helpers import blob, offer, peer
from tests.strategy_helpers import FakeContext


def table() -> tuple[FakeContext, DownloadQueue[str]]:
    return FakeContext(99), DownloadQueue(at_once=2)


def asked(effects: list[Effect]) -> list[BlobId]:
    return [effect.blob for effect in effects if isinstance(effect, Fetch)]


def test_concurrent_downloads_are_limited() -> None:
    ctx, queue = table()
    begun = [asked(queue.add(ctx, peer(n), offer(1.0, n), f"of {n}")) for n in range(4)]
    assert begun == [[blob(0)], [blob(1)], [], []]
    came = queue.complete(blob(1))
    assert came is not None
    assert (came.author, came.what) == (peer(1), "of 1")
    assert asked(queue.go_on(ctx)) == [blob(2)]
    assert queue.complete(blob(1)) is None
    assert not queue.is_empty


def test_a_blob_is_queued_once() -> None:
    ctx, queue = table()
    assert asked(queue.add(ctx, peer(1), offer(1.0, 1), "a")) == [blob(1)]
    assert queue.add(ctx, peer(2), offer(1.0, 1), "b") == []
    queue.complete(blob(1))
    assert queue.is_empty


def test_a_failed_download_is_retried_and_then_abandoned() -> None:
    ctx, queue = table()
    queue.add(ctx, peer(1), offer(1.0, 1), "a")
    for _ in range(TRIES - 1):
        assert queue.fail(ctx, blob(1)) is None
        assert asked(queue.go_on(ctx)) == [blob(1)]
    gone = queue.fail(ctx, blob(1))
    assert gone is not None
    assert gone.what == "a"
    assert queue.is_empty


def test_nothing_is_fetched_from_distrusted_peers() -> None:
    ctx, queue = table()
    for n in range(3):
        queue.add(ctx, peer(n), offer(1.0, n), "a")
    ctx.liars = {peer(1), peer(2)}
    gone = queue.fail(ctx, blob(1))
    assert gone is not None
    assert gone.author == peer(1)
    assert queue.go_on(ctx) == []


def test_the_queue_is_bounded() -> None:
    ctx, queue = table()
    for n in range(2 * WAITING_MAX):
        queue.add(ctx, peer(n), offer(1.0, n), "a")
    begun = 2
    for n in range(2 * WAITING_MAX):
        if queue.complete(blob(n)):
            begun += len(queue.go_on(ctx))
    assert queue.is_empty
    assert begun == WAITING_MAX + 2


def test_finished_and_dropped_downloads_are_not_pending() -> None:
    ctx, queue = table()
    for number in range(4):
        queue.add(ctx, peer(number), offer(1.0, number), "")
    assert all(queue.wants(blob(number)) for number in range(4))
    queue.complete(blob(0))
    ctx.liars.add(peer(2))
    queue.go_on(ctx)
    assert [queue.wants(blob(number)) for number in range(4)] == [False, True, False, True]


def test_one_peer_cannot_crowd_out_the_others() -> None:
    ctx, queue = table()
    for n in range(5):
        queue.add(ctx, peer(n), offer(1.0, n), "")
    for n in range(10, 10 + 2 * WAITING_MAX):
        queue.add(ctx, peer(9), offer(1.0, n), "")
    assert all(queue.wants(blob(n)) for n in range(5))
    assert queue.wants(blob(9 + 2 * WAITING_MAX)), "its newest offer is kept"


def test_failed_offers_back_off_exponentially() -> None:
    backoff, now, waits = OfferBackoff(), 10.0, []
    for _ in range(6):
        assert backoff.may_try(blob(1), now)
        waits.append(backoff.on_lost(blob(1), now))
        assert not backoff.may_try(blob(1), now + 0.99 * waits[-1])
        now += waits[-1]
    assert waits == [0.5, 1.0, 2.0, 4.0, 8.0, 8.0]
    assert backoff.may_try(blob(2), 0.0)


def test_a_lie_is_never_tried_again() -> None:
    backoff = OfferBackoff()
    backoff.on_lie(blob(1))
    assert not backoff.may_try(blob(1), 1e12)


def test_the_oldest_failed_offer_is_forgotten() -> None:
    backoff = OfferBackoff()
    for number in range(TRIED_MAX):
        backoff.on_lie(blob(number))
    backoff.on_lost(blob(0), 0.0)  # not the oldest any more
    backoff.on_lie(blob(TRIED_MAX))
    assert len(backoff) == TRIED_MAX
    assert backoff.may_try(blob(1), 0.0)
    assert not backoff.may_try(blob(0), 0.0)
