"""Transfer learning with a shared body and personal heads: what is sent, and what each peer gains."""

import pytest

from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.types import OWN
from p2ptrain.sim import toy
from p2ptrain.sim.conformance import REQUIREMENTS, SimSwarm, StrategyVariant, scenario
from p2ptrain.sim.faults import Faults
from p2ptrain.sim.scenario import Scenario, SimSummary, run, toy_learner
from tests.helpers import first_of
from tests.sim.federated import survives_all_faults

TRANSFER = StrategyVariant("federated", {"mode": "transfer"})
HARD = ("survives liars", "survives all faults at once")


@pytest.mark.parametrize("algorithm", ["fedavg", "fedprox", "scaffold", "fedbuff"])
def test_heads_never_leave_a_peer(algorithm: str) -> None:
    described = scenario(StrategyVariant("federated", {"mode": "transfer", "algorithm": algorithm}), peers=4)
    blobs: toy.ToyBlobs = {}
    them = SimSwarm(described, lambda number: toy_learner(described, number, blobs))
    assert them.finish()
    ((begin, end),) = toy.LAYERS[-1].ranges
    learners = [host.learner for host in them.hosts]
    written = blobs.values()
    assert any(any(vector[:begin]) for vector in written)
    assert not any(any(vector[begin:end]) for vector in written)
    assert len({learner.contribution(OWN, ((begin, end),)) for learner in learners}) == 4


@pytest.mark.parametrize("name", first_of(HARD, 1))
def test_personal_heads_survive_faults(name: str) -> None:
    next(one for one in REQUIREMENTS if one.name == name).try_(TRANSFER)


def test_personal_heads_survive_all_faults_at_once() -> None:
    survives_all_faults(TRANSFER)


def test_a_model_without_a_body_is_not_trained() -> None:
    them = SimSwarm(
        scenario(StrategyVariant("federated", {"mode": "transfer", "head": len(toy.LAYERS)}), peers=2)
    )
    them.world.run(1.0)
    view = them.hosts[0].node.view(1.0)
    assert (view.state, view.step) == ("finished", 0)
    assert "body" in view.reason


def trained(mode: str) -> SimSummary:
    """Train small models on digits, with few classes per peer."""
    manifest = Manifest(
        name="t",
        task="digits",
        strategy="federated",
        strategy_config={"mode": mode},
        seed=1,
        parts=4,
        balance=0.0,
        classes=3,
        steps=150,
    )
    return run(Scenario(manifest=manifest, peers=4, faults=Faults(loss=0.1), seed=1, for_s=0.0, alone=False))


@pytest.mark.thorough
def test_a_personal_head_helps_a_peer_with_few_classes() -> None:
    one_for_all, own_heads = trained("horizontal"), trained("transfer")
    assert own_heads.is_personal
    assert not one_for_all.is_personal
    assert own_heads.accuracy is not None
    assert one_for_all.accuracy is not None
    assert own_heads.accuracy > 0.9 > one_for_all.accuracy + 0.05
    assert own_heads.bytes_per_peer < one_for_all.bytes_per_peer
