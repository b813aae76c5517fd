"""Where parts of the data differ, honest peers accused each other of false claims: 14 times in 150 steps."""

import math

import pytest

from p2ptrain.protocol.inputs import Adopted, Evaluated, Fetched, Published, TimerFired, Trained
from tests.helpers import READY, Author, Table, blob, notes, offer, peer

ANNA = 2


def measured(tag: str, *losses: float) -> Evaluated:
    zeros = (0.0,) * len(losses)
    return Evaluated(tag, losses, zeros, zeros, zeros, 500)


@pytest.mark.parametrize(
    ("skew", "loss", "is_charged"), [(0.0, 3.0, True), (0.3, 3.0, False), (0.3, math.nan, True)]
)
def test_only_useless_weights_are_a_false_claim_there(skew: float, loss: float, is_charged: bool) -> None:
    node, anna = Table(strategy="restart", others=[ANNA], steps=100, skew=skew), Author(ANNA)
    node.feed(READY, Adopted("fresh"), measured("own:1", 5.0), Published("keep", blob(1), 64))
    node.feed(Trained(50, 1600, 5.0, 1.0), anna.news(anna.reports(1.0)), TimerFired("strategy:compare"))
    effects = node.feed(Fetched(offer(1.0).blob, peer(ANNA)), measured("claim:1", 5.0, loss))
    assert ("peer_charged" in notes(effects)) == is_charged
