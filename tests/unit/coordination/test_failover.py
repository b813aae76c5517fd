"""A new coordinator resumes from the newest weights that are comparable to its own."""

import math

import pytest

from p2ptrain.coordination.claims import is_acceptable
from p2ptrain.coordination.contract import Event
from p2ptrain.coordination.global_weights import RoundWeights
from p2ptrain.coordination.terms.failover import Failover
from p2ptrain.protocol.effects import Effect, Evaluate, Fetch, Publish
from p2ptrain.protocol.inputs import Evaluated, Fetched, FetchFailed, Published
from p2ptrain.protocol.messages import Offer
from tests.helpers import blob, only, peer
from tests.strategy_helpers import FakeContext

ANNA, BORIS = peer(2), peer(3)


def failover(**numbers: int) -> tuple[Failover, list[Effect]]:
    peers = {"anna": ANNA, "boris": BORIS}
    reported = {peers[name]: RoundWeights(at, Offer(blob(at), 64, math.inf)) for name, at in numbers.items()}
    one = Failover(reported, 8)
    return one, one.try_next(FakeContext(1, [2, 3]))


def measured(effects: list[Effect], *losses: float) -> Event:
    (effect,) = only(Evaluate, effects)
    zeros = (0.0,) * len(losses)
    return Evaluated(effect.tag, losses, zeros, zeros, zeros, 8)


def test_the_newest_weights_are_evaluated_and_adopted() -> None:
    one, effects = failover(anna=7, boris=8)
    (fetch,) = only(Fetch, effects)
    assert (fetch.blob, fetch.sources) == (blob(8), (BORIS,))
    assert one.handle(measured(one.handle(Fetched(blob(8), BORIS)), 0.5, 0.31)) == []
    assert one.found == Offer(blob(8), 64, 0.31)


def test_bad_or_missing_weights_give_way_to_the_next_and_at_last_to_the_local_ones() -> None:
    one, _ = failover(anna=7, boris=8)
    effects = one.handle(measured(one.handle(Fetched(blob(8), BORIS)), 0.5, 5.0))
    assert [fetch.blob for fetch in only(Fetch, effects)] == [blob(7)]
    effects = one.handle(measured(one.handle(FetchFailed(blob(7), "gone")), 0.5))
    (publish,) = only(Publish, effects)
    assert one.found is None
    one.handle(Published(publish.tag, blob(1), 64))
    assert one.found == Offer(blob(1), 64, 0.5)


def test_non_finite_local_weights_fail() -> None:
    one, effects = failover()
    assert one.handle(measured(effects, math.nan)) == []
    assert one.has_failed


@pytest.mark.parametrize(
    ("loss", "claimed", "known", "good"),
    [
        (0.5, 0.5, math.inf, True),
        (0.7, 0.5, math.inf, False),
        (0.7, 0.5, 0.7, True),
        (0.7, 0.7, 0.2, True),
        (math.nan, math.nan, math.nan, False),
        (1e9, math.inf, math.inf, False),
    ],
)
def test_acceptable_weights_match_their_claim_or_the_known_loss(
    loss: float, claimed: float, known: float, good: bool
) -> None:
    assert is_acceptable(loss, 0.0, claimed, known, 0.1) is good
