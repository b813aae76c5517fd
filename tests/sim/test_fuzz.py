"""Feeds random inputs to a node of each strategy. Nothing may raise, and all limits and invariants hold."""

import pytest

from p2ptrain.node.strategies import names
from tests.helpers import first_of
from tests.sim.watched import Watched

SEEDS = range(10)
INPUTS = 5_000


@pytest.mark.parametrize("seed", first_of(SEEDS, 1))
@pytest.mark.parametrize("strategy", names())
def test_no_input_breaks_a_node(strategy: str, seed: int) -> None:
    own_seed = 100 * seed + names().index(strategy)  # so that the node's own code sees other inputs each time
    Watched(strategy, own_seed, wild=False).run(INPUTS // 2)
    Watched(strategy, own_seed, wild=True).run(INPUTS // 2)


@pytest.mark.parametrize("seed", first_of(SEEDS, 2))
def test_no_input_breaks_a_race(seed: int) -> None:
    for wild in (False, True):
        Watched("gossip", seed, wild=wild, config={"race": True}).run(INPUTS // 2)


@pytest.mark.parametrize("seed", first_of(SEEDS, 2))
def test_no_input_breaks_a_federation_that_forwards_its_weights(seed: int) -> None:
    for wild in (False, True):
        Watched("federated", seed, wild=wild, config={"edition": 2}).run(INPUTS // 2)
