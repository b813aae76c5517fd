"""Honest peers with different data must not accuse each other of false claims."""

import math

import pytest

from p2ptrain.protocol.inputs import Adopted, Fetched, Published, TimerFired, Trained
from tests.helpers import READY, Author, Table, blob, notes, offer, peer
from tests.strategy_helpers import measured

ANNA = 2


@pytest.mark.parametrize(
    ("skew", "loss", "is_charged"), [(0.0, 3.0, True), (0.3, 3.0, False), (0.3, math.nan, True)]
)
def test_with_skewed_data_only_a_non_finite_loss_is_a_false_claim(
    skew: float, loss: float, is_charged: bool
) -> None:
    node, anna = Table(strategy="restart", others=[ANNA], steps=100, skew=skew), Author(ANNA)
    node.feed(READY, Adopted("fresh"), measured("own:1", 5.0), Published("keep", blob(1), 64))
    node.feed(Trained(50, 1600, 5.0, 1.0), anna.news(anna.reports(1.0)), TimerFired("strategy:compare"))
    effects = node.feed(Fetched(offer(1.0).blob, peer(ANNA)), measured("claim:1", 5.0, loss))
    assert ("peer_charged" in notes(effects)) == is_charged
