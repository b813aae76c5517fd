"""The best own weights."""

from p2ptrain.protocol.effects import Publish
from p2ptrain.protocol.inputs import LearnFailed, Published
from p2ptrain.protocol.messages import Offer
from p2ptrain.strategy.progress import TAG, BestCheckpoint
from tests.helpers import blob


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


def test_what_could_not_be_written_is_not_waited_for() -> None:
    keep = BestCheckpoint()
    keep.propose(0.5)
    keep.on_written(LearnFailed(TAG, "full"))
    keep.on_written(LearnFailed(TAG, "full"))
    assert not keep.is_writing
    assert keep.propose(0.6) == [Publish(TAG)]
