"""A trainer reply that arrives after its phase has ended must not change the weights."""

import math

from p2ptrain.node.lifecycle import State
from p2ptrain.protocol.effects import Adopt, Combine, Effect, Evaluate, Fetch, Fresh, Stage, Train
from p2ptrain.protocol.inputs import (
    Adopted,
    Fetched,
    Input,
    LearnFailed,
    PeerDown,
    Published,
    TimerFired,
    Trained,
)
from p2ptrain.protocol.types import OWN
from tests.helpers import READY, Author, Table, blob, offer, only, peer
from tests.strategy_helpers import measured

ANNA = 2


def changes(effects: list[Effect]) -> list[Effect]:
    combined = [effect for effect in only(Combine, effects) if effect.out == OWN]
    return combined + only(Train | Stage | Fresh | Adopt, effects)


def searching(steps: int, target: float | None = None) -> Table:
    """Return a `restart` node at step 50 that knows that Anna has better weights."""
    node = Table(strategy="restart", others=[ANNA], steps=steps, target=target)
    node.feed(READY, Adopted("fresh"), measured("own:1", 5.0), Published("keep", blob(1), 64))
    node.feed(Trained(50, 1600, 5.0, 1.0), measured("own:1", 4.0), Published("keep", blob(2), 64))
    node.feed(Author(ANNA).news(Author(ANNA).reports(1.0, step=50)))
    return node


def test_a_claim_evaluated_during_finalisation_causes_no_restart() -> None:
    """With no steps left, Anna's weights are only compared as a result."""
    node = searching(steps=100)
    (fetch,) = only(Fetch, node.feed(TimerFired("strategy:compare")))
    node.feed(Fetched(fetch.blob, peer(ANNA)))
    node.feed(Trained(100, 3200, 4.0, 1.0), measured("own:1", 3.0), Published("keep", blob(3), 64))
    effects = node.feed(measured("claim:1", 3.0, 1.0))
    assert changes(effects) == []
    node.feed(Author(ANNA, boot=2).news(Author(ANNA, boot=2).reports(1.0, step=100)))
    (taste,) = only(Evaluate, node.feed(TimerFired("strategy:settle")))
    assert taste.refs[:2] == (blob(3), offer(1.0).blob), "her weights are still stored"
    effects = node.feed(measured(taste.tag, 3.0, 1.0, 2.0))
    assert [effect.ref for effect in only(Adopt, effects)] == [offer(1.0).blob]
    node.settle(1.0)
    assert node.node.state is State.FINISHED


def test_reaching_the_target_ends_a_pending_check() -> None:
    node, anna = searching(steps=1000, target=0.5), Author(ANNA, boot=2)
    (fetch,) = only(Fetch, node.feed(anna.news(anna.reports(0.4))))
    node.feed(Trained(100, 3200, 0.3, 1.0), measured("own:1", 0.3))
    effects = node.feed(Published("keep", blob(3), 64))
    assert [effect.ref for effect in only(Adopt, effects)] == [blob(3)], "the evaluated weights are kept"
    assert changes(node.feed(Fetched(fetch.blob, anna.peer), measured("claim:1", 0.3, 0.4))) == []
    assert changes(node.settle(0.3)) == []
    assert node.node.state is State.FINISHED


def test_a_reply_about_one_claim_does_not_apply_to_the_next() -> None:
    node, anna = searching(steps=100), Author(ANNA, boot=2)
    (first,) = only(Fetch, node.feed(TimerFired("strategy:compare")))
    node.feed(Fetched(first.blob, anna.peer))
    assert only(Adopt, node.feed(measured("claim:1", 4.0, 1.0)))
    node.feed(anna.news(anna.reports(0.5)))
    (second,) = only(Fetch, node.feed(TimerFired("strategy:compare")))
    assert changes(node.feed(LearnFailed("adopt", "weights are gone"), measured("claim:1", 1.0, 0.4))) == []
    (check,) = only(Evaluate, node.feed(Fetched(second.blob, anna.peer)))
    assert (check.tag, check.refs[1]) == ("claim:2", offer(0.5).blob)


def averaging(*before_the_end: Input) -> Table:
    """Return a `gossip` node that finished after losing its only peer."""
    node = Table(strategy="gossip", others=[ANNA], steps=50)
    node.feed(READY, *before_the_end, PeerDown(peer(ANNA), "gone"))
    node.feed(Trained(50, 1600, 0.5, 1.0), measured("own", 0.5), Published("keep", blob(1), 64))
    node.feed(TimerFired("strategy:turn"), measured("own", 0.5), Published("keep", blob(1), 64))
    node.settle(0.5)
    assert node.node.state is State.FINISHED
    return node


def test_weights_fetched_for_joining_are_not_adopted_after_the_end() -> None:
    """Anna was far ahead, but her weights arrived too late."""
    ahead = Author(ANNA).news(Author(ANNA).reports(0.1, step=5000))
    node = averaging(ahead, Trained(10, 320, 0.9, 1.0))
    late = node.feed(Fetched(offer(0.1).blob, peer(ANNA)))
    assert [effect.tag for effect in only(Evaluate, late)] == ["join"]
    assert changes(node.feed(measured("join", 0.5, 0.1))) == []


def test_a_loss_that_is_not_finite_after_the_end_changes_nothing() -> None:
    assert changes(averaging().feed(measured("own", math.nan))) == []
