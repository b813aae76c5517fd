"""A new layer-wise coordinator resumes from the newest weights that match their claim."""

import math

import pytest

from p2ptrain.coordination.claims import is_acceptable
from p2ptrain.coordination.contract import Event
from p2ptrain.coordination.global_weights import NewestWeights, RoundWeights
from p2ptrain.coordination.terms.failover import Failover
from p2ptrain.protocol.effects import Accuse, Effect, Evaluate, Fetch, Publish
from p2ptrain.protocol.inputs import Evaluated, Fetched, FetchFailed, Published
from p2ptrain.protocol.messages import Offer
from p2ptrain.strategies.layerwise.protocol import Config
from tests.helpers import blob, only, peer
from tests.strategy_helpers import FakeContext

ANNA, BORIS, OWN_NUMBER = peer(2), peer(3), 5


def context(now: float = 0.0) -> FakeContext:
    return FakeContext(1, [2, 3], now)


def newest(number: int, loss: float) -> RoundWeights:
    return RoundWeights(number, Offer(blob(number), 64, loss))


def failover(known: RoundWeights | None = None) -> Failover:
    local = NewestWeights()
    if known:
        local.set(known.number, known.offer)
    return Failover(Config(), "x", local, [ANNA, BORIS], 2.0)


def measured(effects: list[Effect], loss: float) -> Event:
    (effect,) = only(Evaluate, effects)
    return Evaluated(effect.tag, (loss,), (0.0,), (math.nan,), (0.0,), 8)


def test_the_newest_weights_are_evaluated_and_adopted() -> None:
    one, ctx = failover(newest(OWN_NUMBER, 0.5)), context()
    one.on_idle(ANNA, newest(7, 0.4))
    assert one.go_on(ctx) == [], "Boris may still answer"
    one.on_idle(BORIS, newest(8, 0.3))
    (fetch,) = only(Fetch, one.go_on(ctx))
    assert (fetch.blob, fetch.sources) == (blob(8), (BORIS,))
    assert one.handle(ctx, measured(one.handle(ctx, Fetched(blob(8), BORIS)), 0.31)) == []
    assert one.found == RoundWeights(8, Offer(blob(8), 64, 0.31))


def test_silent_peers_time_out() -> None:
    one = failover(newest(OWN_NUMBER, 0.5))
    assert one.go_on(context(1.9)) == []
    one.go_on(context(2.0))
    assert one.found == newest(OWN_NUMBER, 0.5)


def test_a_liar_is_accused_and_the_next_candidate_tried() -> None:
    one, ctx = failover(newest(OWN_NUMBER, 0.5)), context()
    one.on_idle(ANNA, newest(7, 0.4))
    one.on_idle(BORIS, newest(8, 0.1))
    one.go_on(ctx)
    effects = one.handle(ctx, measured(one.handle(ctx, Fetched(blob(8), BORIS)), 5.0))
    assert [accuse.peer for accuse in only(Accuse, effects)] == [BORIS]
    assert [fetch.blob for fetch in only(Fetch, effects)] == [blob(7)]
    one.handle(ctx, FetchFailed(blob(7), "gone"))
    assert one.found == newest(OWN_NUMBER, 0.5)


def test_older_weights_are_ignored() -> None:
    one, ctx = failover(newest(OWN_NUMBER, 0.5)), context()
    one.on_idle(ANNA, newest(OWN_NUMBER, 0.1))
    one.on_idle(BORIS, None)
    assert one.go_on(ctx) == []
    assert one.found == newest(OWN_NUMBER, 0.5)


def test_without_candidates_the_local_weights_are_used() -> None:
    one, ctx = failover(), context(9.0)
    effects = one.handle(ctx, measured(one.go_on(ctx), 0.7))
    assert len(only(Publish, effects)) == 1
    one.handle(ctx, Published("x", blob(1), 64))
    assert one.found == RoundWeights(0, Offer(blob(1), 64, 0.7))


def test_non_finite_local_weights_fail() -> None:
    one, ctx = failover(), context(9.0)
    assert one.handle(ctx, measured(one.go_on(ctx), math.nan)) == []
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
