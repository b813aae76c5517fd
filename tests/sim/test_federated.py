"""What federated rounds compute."""

import math
from collections.abc import Callable
from functools import partial
from statistics import fmean
from typing import Any

import pytest
from msgspec.structs import replace

from p2ptrain.coordination.robust_mixing import RobustMixing
from p2ptrain.protocol.effects import Send, Train
from p2ptrain.protocol.inputs import TrainerReady
from p2ptrain.sim import toy
from p2ptrain.sim.conformance import SimSwarm, scenario
from p2ptrain.sim.faults import Faults
from p2ptrain.sim.faulty_learners import FullDiskLearner
from p2ptrain.sim.scenario import Scenario, alone_score
from p2ptrain.sim.toy import ToyLearner
from p2ptrain.strategies.federated.protocol import Update
from tests.sim.federated import STEP_S, STEPS, Heard, rounds, swarm, weights
from tests.strategy_helpers import Observed, vector


@pytest.fixture
def accept_all(monkeypatch: pytest.MonkeyPatch) -> None:
    """Accept every delta, to test only the arithmetic."""
    monkeypatch.setattr(RobustMixing, "accepts", lambda self, peer, own, mixed: True)


def excess(them: SimSwarm, weigh: Callable[[Any], float] = lambda _: 1) -> float:
    """Return the squared distance from the global optimum: the mean of the peers' biases."""
    learners: list[Any] = [host.learner for host in them.hosts]
    counts = list(map(weigh, learners))
    goals = [fmean(ones, counts) for ones in zip(*(learner._bias for learner in learners), strict=True)]
    return fmean(
        (math.remainder(x, toy.WIDTH) - goal) ** 2
        for values in weights(them)
        for x, goal in zip(values, goals, strict=True)
    )


# -- what a round computes -------------------------------------------------------------------------


@pytest.mark.parametrize("beta", [0.0, 0.5])
def test_the_global_weights_move_by_the_mean_delta(accept_all: None, beta: float) -> None:
    them = swarm(outer="momentum" if beta else "average", momentum=beta)
    heard = Heard(them)
    assert them.finish()
    known = partial(vector, them.hosts[0].learner)
    for number in (1, 2, 3):
        base, after = known(heard.tasks[number].blob), known(heard.tasks[number + 1].blob)
        before = known(heard.tasks[number - 1].blob) if number > 1 else base
        deltas = [known(delta) for delta in heard.deltas[number]]
        assert len(deltas) == len(them.hosts)
        due = [
            at + fmean(delta[i] for delta in deltas) + beta * (at - before[i]) for i, at in enumerate(base)
        ]
        assert after == pytest.approx(due, abs=1e-12)


def test_a_client_counts_once_in_a_round_however_often_it_submits(accept_all: None) -> None:
    them = swarm()
    send = them.world.handlers[Send]

    def send_updates_twice(host: Any, effect: Send) -> None:
        if isinstance(update := effect.message, Update):
            send(host, Send(effect.to, replace(update, number=2 * update.number)))
            effect = Send(effect.to, replace(update, number=2 * update.number + 1))
        send(host, effect)

    them.world.handlers[Send] = send_updates_twice
    assert them.finish()
    assert max(one["participants"] for one in rounds(them)) == len(them.hosts)


def test_all_end_with_the_same_weights_that_are_better_than_alone() -> None:
    them = swarm()
    assert them.finish()
    first, *others = weights(them)
    assert all(other == first for other in others)
    assert them.loss() < 0.9 * fmean(alone_score(scenario_of(them), host)[0] for host in them.hosts)


def scenario_of(them: SimSwarm) -> Scenario:
    return Scenario(manifest=them.hosts[0].setup.manifest, peers=len(them.hosts), seed=1, step_s=STEP_S)


def test_scaffold_equals_fedavg_on_identical_data(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(toy, "BIAS", 0.0)
    monkeypatch.setattr(toy, "NOISE", 1e-9)
    results = []
    for algorithm in ("fedavg", "scaffold"):
        them = swarm(4, algorithm=algorithm)
        assert them.finish()
        results.append(next(weights(them)))
    assert results[0] == pytest.approx(results[1], abs=1e-6)


@pytest.mark.thorough
def test_scaffold_beats_fedavg_on_skewed_data() -> None:
    """With half of the clients per round, FedAvg drifts towards the last ones sampled."""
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
    """Return the steps per epoch, which make a part either small or large."""
    return 40 if learner._bias[0] > 0 else 10


@pytest.fixture
def uneven(monkeypatch: pytest.MonkeyPatch) -> None:
    ready = ToyLearner.ready

    def ready_with_size(learner: ToyLearner) -> TrainerReady:
        return replace(ready(learner), epoch_steps=size(learner))

    monkeypatch.setattr(ToyLearner, "ready", ready_with_size)


@pytest.mark.parametrize("participation", [0.5, 1.0])
def test_scaffold_finds_the_global_optimum_with_uneven_parts(
    accept_all: None, uneven: None, monkeypatch: pytest.MonkeyPatch, participation: float
) -> None:
    """Weighting clients equally gives 0.006, and counting late deltas 0.010 (simulated)."""
    monkeypatch.setattr(toy, "NOISE", 1e-9)
    found = []
    for seed in (1, 2, 3):
        them = swarm(8, seed, algorithm="scaffold", participation=participation, epochs=1, rounds=30, steps=0)
        assert them.finish()
        found.append(excess(them, size))
    assert fmean(found) < 0.003, found


def test_rounds_can_be_measured_in_epochs(uneven: None) -> None:
    them = swarm(epochs=2)
    taken = {host: [0] for host in them.hosts}
    them.world.observers.append(
        lambda host, _: taken[host].extend(one.steps for one in host.effects if isinstance(one, Train))
    )
    assert them.finish()
    assert {max(steps) for steps in taken.values()} == {20, 80}


@pytest.mark.parametrize("steps", [0, STEPS])
def test_a_run_can_end_after_a_fixed_number_of_rounds(steps: int) -> None:
    them = swarm(rounds=3, participation=0.5, steps=steps, faults=Faults(latency_s=0.05, loss=0.2))
    assert them.finish()
    assert [one["round"] for one in rounds(them)] == [1, 2, 3]
    assert len(set(weights(them))) == 1


def test_fedprox_shortens_the_deltas() -> None:
    lengths = []
    for pull in (0.0, 1.0):
        them = swarm(algorithm="fedprox", pull=pull)
        heard = Heard(them)
        them.world.run(12.0)
        lengths.append(fmean(math.hypot(*vector(them.hosts[0].learner, delta)) for delta in heard.deltas[1]))
    assert lengths[1] < 0.8 * lengths[0]


def test_late_and_duplicate_messages_cause_no_retraining() -> None:
    them = swarm(8, participation=0.5, faults=Faults(latency_s=0.2, duplicate=0.3, reorder=0.5))
    heard = Heard(them)
    assert them.finish()
    assert all(times == 1 for times in heard.trained.values()), heard.trained


def test_a_client_that_fails_answers_with_an_empty_update() -> None:
    """Otherwise every round would wait for its deadline."""
    blobs: toy.ToyBlobs = {}
    them = Observed(
        scenario("federated", peers=4),
        lambda number: FullDiskLearner(0, number, blobs, room=1 if number == 3 else 10**9),
    )
    assert them.finish()
    assert any(one.message.number and one.message.blob is None for one in them.sent(Update))
