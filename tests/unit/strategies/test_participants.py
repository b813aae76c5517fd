"""Sampling clients, and when a federated round may close."""

import math

import pytest

from p2ptrain.protocol.types import PeerId
from p2ptrain.strategies.federated.participants import (
    DEADLINE_MAX_S,
    GRACE,
    GRACE_S,
    RoundTracker,
    sample_peers,
)
from tests.helpers import peer

PEERS = [peer(number) for number in range(1, 11)]


def everybody(_: PeerId) -> bool:
    return True


def opened(quorum: float = 0.7) -> RoundTracker:
    tracker = RoundTracker(quorum, misses_max=2)
    tracker.open(0.0, PEERS)
    return tracker


@pytest.mark.parametrize("count", [1, 5, 10, 20])
def test_sampling_is_deterministic_and_varies_by_round(count: int) -> None:
    steps = dict.fromkeys(PEERS, 0)
    rounds = [sample_peers(7, number, steps, count) for number in range(20)]
    assert rounds == [
        sample_peers(7, number, dict.fromkeys(reversed(PEERS), 0), count) for number in range(20)
    ]
    assert all(len(dict.fromkeys(one)) == min(count, len(PEERS)) for one in rounds)
    assert count >= len(PEERS) or len({tuple(one) for one in rounds}) > 1


def test_sampling_balances_the_steps() -> None:
    steps = dict.fromkeys(PEERS, 0)
    for number in range(10):
        for one in sample_peers(7, number, steps, 4):
            steps[one] += 50
        assert max(steps.values()) - min(steps.values()) <= 50


@pytest.mark.parametrize(("quorum", "needed"), [(0.7, 7), (0.75, 8), (1.0, 10), (0.01, 1)])
def test_a_quorum_needs_its_share_of_replies(quorum: float, needed: int) -> None:
    tracker = opened(quorum)
    for answered, one in enumerate(PEERS):
        assert tracker.is_quorum(everybody) == (answered >= needed)
        tracker.answer(1.0 + answered, one, in_time=True)
        assert one not in tracker.missing(everybody)
    assert tracker.is_quorum(everybody)


def test_an_unavailable_client_is_not_missing() -> None:
    tracker = opened()
    tracker.answer(1.0, PEERS[0], in_time=True)
    assert tracker.is_quorum(lambda one: one in PEERS[:1])
    assert tracker.missing(lambda one: one in PEERS[:2]) == [PEERS[1]]


def test_a_client_that_missed_two_deadlines_is_not_awaited() -> None:
    tracker = opened()
    for one in PEERS[:4]:
        tracker.answer(1.0, one, in_time=True)
    assert tracker.expire(5.0, everybody) == PEERS[4:]
    assert not tracker.is_quorum(everybody)
    tracker.expire(10.0, everybody)
    assert tracker.missing(everybody) == []
    assert tracker.is_quorum(everybody)
    assert tracker.is_absent(PEERS[9])
    tracker.answer(11.0, PEERS[9], in_time=False)
    assert not tracker.is_absent(PEERS[9])


def test_the_deadline_follows_reply_times() -> None:
    tracker = opened()
    assert tracker.deadline_s == 0.0
    assert tracker.until >= DEADLINE_MAX_S
    for one in PEERS[:5]:
        tracker.answer(8.0, one, in_time=True)
    assert tracker.deadline_s == pytest.approx(10.0)
    assert tracker.until == pytest.approx(GRACE * 10.0 + GRACE_S)
    tracker.answer(math.inf, PEERS[5], in_time=False)
    assert tracker.deadline_s == pytest.approx(10.0), "late replies are not samples"


def test_a_successor_inherits_the_deadline() -> None:
    tracker = RoundTracker(0.7, misses_max=2)
    tracker.expect(0.0)
    assert tracker.deadline_s == 0.0
    tracker.expect(20.0)
    assert tracker.deadline_s == pytest.approx(20.0)
    tracker.expect(50.0)
    assert tracker.deadline_s == pytest.approx(20.0), "an existing estimate is kept"


def test_a_late_reply_does_not_expire_the_extended_deadline() -> None:
    tracker = opened()
    for one in PEERS[:5]:
        tracker.answer(8.0, one, in_time=True)
    expired = tracker.until
    tracker.expire(expired, everybody)
    tracker.answer(expired + 1.0, PEERS[5], in_time=True)
    assert tracker.until >= expired + tracker.deadline_s


def test_a_late_reply_sets_no_initial_deadline() -> None:
    tracker = RoundTracker(0.7, misses_max=2, uneven=True)
    tracker.open(0.0, PEERS)
    tracker.answer(5.0, PEERS[0], in_time=False)
    assert tracker.deadline_s == 0.0
