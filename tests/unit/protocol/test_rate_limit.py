"""Token buckets and backoff."""

from p2ptrain.protocol.rate_limit import Buckets, TokenBucket, backoff


def test_backoff_doubles_up_to_its_limit_without_overflow() -> None:
    assert [backoff(retries, 0.5, 3.0) for retries in (0, 1, 2, 3, 10**6)] == [0.5, 1, 2, 3, 3]


def test_a_bucket_allows_a_burst_and_refills_up_to_it() -> None:
    bucket = TokenBucket(per_s=2, burst=3)
    assert [bucket.take(0) for _ in range(4)] == [True, True, True, False]
    assert not bucket.take(0.5, 2)
    assert [bucket.available(now) for now in (0.5, 1, 1000)] == [1, 2, 3]


def test_borrowing_returns_the_time_to_repay() -> None:
    bucket = TokenBucket(per_s=2, burst=3)
    assert [bucket.borrow(0, 3), bucket.borrow(0, 4)] == [0, 2]
    assert [bucket.available(now) for now in (1, 2)] == [-2, 0]


def test_a_clock_that_goes_back_costs_no_tokens() -> None:
    bucket = TokenBucket(per_s=1, burst=3)
    bucket.take(100)
    assert bucket.available(50) == 2


def test_rate_and_burst_can_change() -> None:
    bucket = TokenBucket(per_s=1, burst=10)
    bucket.per_s, bucket.burst = 4, 2
    assert bucket.borrow(0, 6) == 1


def test_keys_are_independent_and_the_least_recently_used_is_evicted() -> None:
    buckets = Buckets(per_s=1, burst=1, keys_max=2)
    assert [buckets.take(key, 0) for key in "abacab"] == [True, True, False, True, False, True]
    assert buckets.of("b").available(0) == 0
