"""The timing of reports, and the best checkpoint."""

import math

from p2ptrain.coordination.progress import TAG, BestCheckpoint, Progress
from p2ptrain.protocol.effects import Publish
from p2ptrain.protocol.inputs import Evaluated, LearnFailed, Published
from p2ptrain.protocol.messages import Offer
from tests.helpers import blob


def test_early_reports_are_frequent_despite_slow_evaluation() -> None:
    """An evaluation of 0.5 s allows one report every 100 s."""
    own, looks = Progress(), []
    for now in range(500):
        if own.is_due(1000.0 + now, every_s=2.0):
            looks.append(now)
            own.measure(Evaluated("own", (1.0,), (0.0,), (math.nan,), (0.0,), 100, seconds=0.5))
    assert looks == [0, 2, 4, 8, 16, 32, 64, 128, 228, 328, 428]


def test_an_evaluation_of_many_seconds_is_rare_from_the_start() -> None:
    own = Progress()
    assert own.is_due(0.0, every_s=2.0)
    own.measure(Evaluated("own", (1.0,), (0.0,), (math.nan,), (0.0,), 100, seconds=10.0))
    assert [now for now in range(1, 1000, 50) if own.is_due(now, every_s=2.0)] == [901]


def test_only_better_weights_are_written() -> None:
    keep = BestCheckpoint(Offer(blob(0), 64, 1.0))
    assert keep.propose(1.0) == []
    assert keep.propose(0.5) == [Publish(TAG)]
    assert keep.propose(0.7) == []
    assert keep.propose(0.4) == [Publish(TAG)]


def test_each_offer_names_the_loss_measured_on_it() -> None:
    keep = BestCheckpoint()
    keep.propose(0.5, 2.0)
    keep.propose(0.4)
    assert keep.is_writing
    assert keep.on_written(Published(TAG, blob(1), 64)) == Offer(blob(1), 64, 0.5, 2.0)
    assert keep.on_written(Published(TAG, blob(2), 64)) == Offer(blob(2), 64, 0.4)
    assert not keep.is_writing
    assert keep.on_written(Published(TAG, blob(3), 64)) is None
    assert keep.offer == Offer(blob(2), 64, 0.4)


def test_a_failed_publish_is_not_awaited() -> None:
    keep = BestCheckpoint()
    keep.propose(0.5)
    keep.on_written(LearnFailed(TAG, "full"))
    keep.on_written(LearnFailed(TAG, "full"))
    assert not keep.is_writing
    assert keep.propose(0.6) == [Publish(TAG)]
