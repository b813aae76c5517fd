"""A gossiping node recovers from NaN."""

import math

from p2ptrain.protocol.effects import Adopt, Effect, Fresh, Publish
from p2ptrain.protocol.inputs import Evaluated, LearnFailed, Published
from tests.helpers import READY, Table, blob, only


def measured(loss: float) -> Evaluated:
    return Evaluated("own", (loss,), (0.0,), (math.nan,), (0.0,), 128)


def rates(effects: list[Effect]) -> list[float | None]:
    return [effect.lr_scale for effect in effects if isinstance(effect, Adopt | Fresh)]


def test_each_divergence_halves_the_learning_rate() -> None:
    node = Table(strategy="gossip", steps=10_000)
    node.feed(READY, measured(0.6), Published("keep", blob(1), 64))
    assert [rates(node.feed(measured(math.nan))) for _ in range(3)] == [[0.5], [0.25], [0.125]]


def test_without_a_checkpoint_it_reinitialises() -> None:
    node = Table(strategy="gossip", steps=10_000)
    node.feed(READY, measured(0.6), LearnFailed("keep", "the disk is full"))
    assert only(Fresh, node.feed(measured(math.nan))) == [Fresh(0, 0.5)]


def test_the_weights_on_offer_are_those_that_were_measured() -> None:
    """Training continues during evaluation, so the snapshot must be published."""
    node = Table(strategy="gossip", steps=10_000)
    node.feed(READY)
    (write,) = only(Publish, node.feed(measured(0.6)))
    assert write.ref == "snapshot"
