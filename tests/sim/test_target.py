"""A peer that reaches the target stops. The others fetch its weights, evaluate them and stop too."""

from statistics import fmean

import pytest

from lab.sim.target_runs import STORM, TARGET, Race
from p2ptrain.node.lifecycle import State
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.sim.conformance import SimSwarm
from p2ptrain.sim.faults import Faults
from p2ptrain.sim.scenario import Scenario

SEEDS = range(10)


@pytest.fixture(scope="module")
def stormy() -> list[Race]:
    return [Race(seed, STORM) for seed in SEEDS]


@pytest.fixture(scope="module")
def calm() -> list[Race]:
    return [Race(seed, Faults()) for seed in SEEDS]


def test_all_peers_stop_under_any_faults(stormy: list[Race], calm: list[Race]) -> None:
    assert [race.stopped for race in stormy + calm] == [True] * 20


def test_no_peer_stops_on_false_or_unverified_weights(stormy: list[Race], calm: list[Race]) -> None:
    """All claims of the three liars are far below the target, and none is true."""
    assert all(race.holds_target() for race in stormy + calm)


def test_everyone_stops_soon(stormy: list[Race], calm: list[Race]) -> None:
    """Measured 1.5 and .5 periods."""
    assert fmean(race.periods() for race in stormy) <= 30
    assert fmean(race.periods() for race in calm) <= 5


def test_few_weights_are_fetched(stormy: list[Race], calm: list[Race]) -> None:
    """A liar costs each peer one download per period of distrust."""
    assert max(race.downloads() for race in stormy) <= 12
    assert max(race.downloads() for race in calm) <= 2


def test_a_liar_cannot_stop_other_peers() -> None:
    """Three peers claim a loss of 1e-6. No honest peer reaches the target in this time."""
    manifest = Manifest(name="t", task="toy", strategy="restart", steps=20_000, target_loss=0.001)
    swarm = SimSwarm(Scenario(manifest=manifest, peers=16, faults=Faults(liars=3 / 16), seed=1, alone=False))
    swarm.world.run(120.0)
    assert all(host.node.state is State.TRAINING for host in swarm.honest)
    assert sum(host.note_counts.get("peer_charged", 0) for host in swarm.honest) > 0


def test_a_stopped_peer_offers_weights_that_reached_the_target(calm: list[Race]) -> None:
    """Adopted weights may evaluate a tenth above the target."""
    for race in calm:
        offers = [host.node.view(0.0).best_loss for host in race.swarm.honest]
        assert all(loss is not None and loss <= 1.1 * TARGET for loss in offers), offers
