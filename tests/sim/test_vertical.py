"""Vertical federated learning: `--strategy federated --set mode=vertical`."""

from collections.abc import Callable
from functools import cache
from itertools import product
from statistics import fmean

import pytest
from msgspec.structs import replace

from p2ptrain.node.lifecycle import State
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.sim.conformance import (
    ALL,
    FAULT_PROFILES,
    REQUIREMENTS,
    Requirement,
    SimSwarm,
    StrategyVariant,
    ended,
    is_deterministic,
    limits_memory,
    survives_deaths,
)
from p2ptrain.sim.conformance import scenario as short
from p2ptrain.sim.faults import Faults, Poison
from p2ptrain.sim.host import Host
from p2ptrain.sim.scenario import Scenario, build, run, torch_learners
from p2ptrain.sim.world import World
from tests.helpers import first_of

VERTICAL = StrategyVariant("federated", {"mode": "vertical"})
PEERS, STEPS = 4, 200

SLOW = (limits_memory, survives_deaths, is_deterministic)
"""The first is tested in the other modes, and the rest in shorter form below."""

SINGLE_FAULTS = [f"survives {name}" for name in FAULT_PROFILES if name not in (ALL, "30 % loss")]


def scenario(loss: float = 0.0, seed: int = 1, answers: str = "one") -> Scenario:
    settings = {**VERTICAL.settings, "answers": answers}
    manifest = Manifest(
        name="t", task="digits", parts=PEERS, steps=STEPS, strategy="federated", strategy_config=settings
    )
    faults = Faults(loss=loss, latency_s=0.05)
    return Scenario(manifest=manifest, peers=PEERS, seed=seed, for_s=0, step_s=0.1, faults=faults)


def survivors(
    change: Callable[[list[Host], World], None] = lambda *_: None, answers: str = "one"
) -> list[Host]:
    """Train under a disturbance, and return the honest survivors."""
    described = scenario(answers=answers)
    world = build(described, torch_learners(described.manifest))
    hosts = list(world.hosts.values())
    change(hosts, world)

    def left() -> list[Host]:
        return [host for host in hosts if host.alive and not host.lies]

    world.run(1.0)
    assert world.run_until(lambda: all(host.node.state is State.FINISHED for host in left()), 600.0)
    return left()


def accuracy(hosts: list[Host]) -> float:
    return fmean(host.learner.score()[1] or 0.0 for host in hosts)


@pytest.fixture(scope="module")
def usual() -> float:
    """Return the accuracy without any disturbance."""
    return accuracy(survivors())


@cache
def without_one(answers: str) -> float:
    """Return the accuracy if one party never shows up."""

    def be_away(hosts: list[Host], world: World) -> None:
        world.run(0.0)
        hosts[3].crash()

    return accuracy(survivors(be_away, answers))


# -- conformance -----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "requirement",
    [
        pytest.param(one, marks=pytest.mark.thorough if one.name in SINGLE_FAULTS else (), id=one.name)
        for one in REQUIREMENTS
        if one.try_ not in SLOW
    ],
)
def test_vertical_mode_conforms(requirement: Requirement) -> None:
    requirement.try_(VERTICAL)


@pytest.mark.parametrize("number", range(4))
def test_any_death_causes_only_a_short_delay(number: int) -> None:
    described = short(VERTICAL, peers=4)
    usual = ended(SimSwarm(described))
    for messages in range(1 + number, usual.hosts[number].messages_sent, 7):
        swarm = SimSwarm(described)
        swarm.die(swarm.hosts[number], messages)
        ended(swarm, f"peer {number} was gone after {messages} messages")
        assert swarm.world.now < usual.world.now + 60.0, (number, messages)


# -- on real data ----------------------------------------------------------------------------------


def test_together_they_beat_the_best_alone_despite_message_loss() -> None:
    described = replace(scenario(loss=0.3), checks=False)
    summary = run(described)
    assert summary.accuracy_worst is not None
    assert summary.alone_accuracy_best is not None
    assert summary.accuracy_worst > summary.alone_accuracy_best + 0.02
    assert summary.alone_accuracy < summary.alone_accuracy_best, "alone, each peer has only its own columns"
    assert summary.finished_share == 1
    assert run(replace(described, alone=False)).trace_digest == summary.trace_digest


@pytest.mark.parametrize("number", first_of(range(PEERS), 2))
def test_a_dead_partys_last_table_stays_in_use(usual: float, number: int) -> None:
    """Without that party altogether the accuracy would be 0.08 lower."""

    def die(hosts: list[Host], world: World) -> None:
        world.run(12.0)
        hosts[number].crash()
        world.run(30.0)
        others = [host.node.view(world.now).activity for host in hosts if host.alive]
        assert all("labels" in text for text in others) == (number == 0)

    left = survivors(die)
    assert len(left) == PEERS - 1
    assert accuracy(left) > usual - 0.06, number


LIES = [("one", Poison.FLIP), ("all", Poison.SCALE)]
MORE_LIES = product(("one", "all"), (Poison.NAN, Poison.FLIP, Poison.NOISE, Poison.SCALE))


@pytest.mark.byzantine
@pytest.mark.parametrize(("answers", "poison"), first_of(dict.fromkeys([*LIES, *MORE_LIES]), 1))
def test_a_liars_tables_are_rejected(answers: str, poison: Poison) -> None:
    """The others do as well as without its columns."""

    def lie(hosts: list[Host], _: World) -> None:
        hosts[3].lies, hosts[3].learner.poison = True, poison

    assert accuracy(survivors(lie, answers)) > without_one(answers) - 0.02


def test_parties_wait_for_the_label_holder_and_report_it(usual: float) -> None:

    def come_late(hosts: list[Host], world: World) -> None:
        world.run(0.0)
        hosts[0].crash()
        world.run(100.0)
        for host in hosts[1:]:
            view = host.node.view(world.now)
            assert (view.step, view.loss) == (0, None)
            assert "labels" in view.activity
        hosts[0].start()

    assert accuracy(survivors(come_late)) > usual - 0.02
