"""Rounds with a coordinator: what they compute."""

import math
from collections.abc import Callable
from statistics import fmean
from typing import Any

import pytest
from msgspec.structs import replace

from p2ptrain.protocol.effects import Train
from p2ptrain.protocol.inputs import TrainerReady
from p2ptrain.sim import toy
from p2ptrain.sim.conformance import SimSwarm
from p2ptrain.sim.faults import Faults
from p2ptrain.sim.scenario import Scenario, alone_score
from p2ptrain.sim.toy import ToyLearner
from p2ptrain.strategy.robust_mixing import RobustMixing
from tests.sim.federated import (
    STEP_S,
    STEPS,
    Heard,
    blobs,
    rounds,
    swarm,
    weights,
)


@pytest.fixture
def credulous(monkeypatch: pytest.MonkeyPatch) -> None:
    """Whatever it does to the loss, a way is let in: here the arithmetic is looked at."""
    monkeypatch.setattr(RobustMixing, "accepts", lambda self, peer, own, mixed: True)


def excess(them: SimSwarm, weigh: Callable[[Any], float] = lambda _: 1) -> float:
    """How far from the optimum of all: in the basin that all are in, the middle of what each is drawn to."""
    learners: list[Any] = [host.learner for host in them.hosts]
    counts = list(map(weigh, learners))
    goals = [fmean(ones, counts) for ones in zip(*(learner._bias for learner in learners), strict=True)]
    return fmean(
        (math.remainder(x, toy.WIDTH) - goal) ** 2
        for vector in weights(them)
        for x, goal in zip(vector, goals, strict=True)
    )


# -- what a round computes -------------------------------------------------------------------------


@pytest.mark.parametrize("beta", [0.0, 0.5])
def test_the_global_weights_move_by_the_mean_of_all_ways(credulous: None, beta: float) -> None:
    """And beyond it by a share of the last move, if so wanted: who coordinates next knows both."""
    them = swarm(outer="momentum" if beta else "average", momentum=beta)
    heard = Heard(them)
    assert them.finish()
    known = blobs(them)
    for number in (1, 2, 3):
        base, after = known[heard.tasks[number].blob], known[heard.tasks[number + 1].blob]
        before = known[heard.tasks[number - 1].blob] if number > 1 else base
        ways = [known[way] for way in heard.ways[number]]
        assert len(ways) == len(them.hosts)
        due = [at + fmean(way[i] for way in ways) + beta * (at - before[i]) for i, at in enumerate(base)]
        assert after == pytest.approx(due, abs=1e-12)


def test_all_end_with_the_same_weights_that_are_better_than_alone() -> None:
    them = swarm()
    assert them.finish()
    first, *others = weights(them)
    assert all(other == first for other in others)
    assert them.loss() < 0.9 * fmean(alone_score(them_described(them), host)[0] for host in them.hosts)


def them_described(them: SimSwarm) -> Scenario:
    return Scenario(manifest=them.hosts[0].setup.manifest, peers=len(them.hosts), seed=1, step_s=STEP_S)


def test_scaffold_corrects_nothing_where_all_are_alike(monkeypatch: pytest.MonkeyPatch) -> None:
    """Then everybody's way is that of all: it is FedAvg."""
    monkeypatch.setattr(toy, "NOISE", 1e-9)
    results = []
    for algorithm in ("fedavg", "scaffold"):
        them = swarm(4, algorithm=algorithm)
        for host in them.hosts:
            host.learner._bias = host.learner._goal = them.hosts[0].learner._bias  # type: ignore[attr-defined]
        assert them.finish()
        results.append(next(weights(them)))
    assert results[0] == pytest.approx(results[1], abs=1e-6)


def test_scaffold_comes_nearer_to_the_optimum_of_all_where_parts_differ() -> None:
    """Half of the clients a round: an average is drawn to who was asked last, a corrected one is not."""
    plain, corrected = (
        fmean(swarm_loss(seed, algorithm=name, participation=0.5) for seed in range(6))
        for name in ("fedavg", "scaffold")
    )
    assert corrected < 0.7 * plain, (corrected, plain)


def swarm_loss(seed: int, **config: Any) -> float:
    them = swarm(8, seed, **config)
    assert them.finish()
    return excess(them)


def size(learner: Any) -> int:
    """Steps of an epoch, where parts are small or large."""
    return 40 if learner._bias[0] > 0 else 10


@pytest.fixture
def uneven(monkeypatch: pytest.MonkeyPatch) -> None:
    ready = ToyLearner.ready

    def told(learner: ToyLearner) -> TrainerReady:
        return replace(ready(learner), epoch_steps=size(learner))

    monkeypatch.setattr(ToyLearner, "ready", told)


@pytest.mark.parametrize("participation", [0.5, 1.0])
def test_scaffold_finds_the_optimum_of_all_data_where_parts_are_uneven(
    credulous: None, uneven: None, monkeypatch: pytest.MonkeyPatch, participation: float
) -> None:
    """With clients that count alike: .006; where a way that came too late was thought to count: .010."""
    monkeypatch.setattr(toy, "NOISE", 1e-9)
    found = []
    for seed in (1, 2, 3):
        them = swarm(8, seed, algorithm="scaffold", participation=participation, epochs=1, rounds=30, steps=0)
        assert them.finish()
        found.append(excess(them, size))
    assert fmean(found) < 0.003, found


def test_a_round_may_be_some_epochs(uneven: None) -> None:
    """Each goes so often through its own part, large or small."""
    them = swarm(epochs=2)
    taken = {host: [0] for host in them.hosts}
    them.world.observers.append(
        lambda host, _: taken[host].extend(one.steps for one in host.effects if isinstance(one, Train))
    )
    assert them.finish()
    assert {max(steps) for steps in taken.values()} == {20, 80}


@pytest.mark.parametrize("steps", [0, STEPS])
def test_it_may_be_over_after_some_rounds(steps: int) -> None:
    """Whoever was drawn how often."""
    them = swarm(rounds=3, participation=0.5, steps=steps, faults=Faults(latency_s=0.05, loss=0.2))
    assert them.finish()
    assert [one["round"] for one in rounds(them)] == [1, 2, 3]
    assert len(set(weights(them))) == 1


def test_a_pull_keeps_clients_near() -> None:
    """FedProx: ways are shorter."""
    lengths = []
    for pull in (0.0, 1.0):
        them = swarm(algorithm="fedprox", pull=pull)
        heard = Heard(them)
        them.world.run(12.0)
        lengths.append(fmean(math.hypot(*blobs(them)[way]) for way in heard.ways[1]))
    assert lengths[1] < 0.8 * lengths[0]


def test_words_that_come_late_and_twice_make_nobody_train_a_round_again() -> None:
    them = swarm(8, participation=0.5, faults=Faults(latency_s=0.2, duplicate=0.3, reorder=0.5))
    heard = Heard(them)
    assert them.finish()
    assert all(times == 1 for times in heard.trained.values()), heard.trained
