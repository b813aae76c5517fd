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
    FAULT_PROFILES,
    REQUIREMENTS,
    Requirement,
    StrategyVariant,
    is_deterministic,
    limits_memory,
    survives_deaths,
)
from p2ptrain.sim.conformance import scenario as short
from p2ptrain.sim.faults import Faults, Poison
from p2ptrain.sim.host import Host
from p2ptrain.sim.scenario import Scenario, build, run
from p2ptrain.sim.world import World
from tests.helpers import first_of
from tests.sim.federated import survives_all_faults
from tests.strategy_helpers import deaths

VERTICAL = StrategyVariant("federated", {"mode": "vertical"})
PEERS, STEPS, ROUND_STEPS = 4, 100, 25
QUICK = {"dropout": 0.0, "batch_size": 128}
"""Task settings with which so few steps are enough."""

SLOW = (limits_memory, survives_deaths, is_deterministic)
"""The first is tested in the other modes, and the rest in shorter form below."""

THOROUGH = [
    *(f"survives {name}" for name in FAULT_PROFILES if name != "30 % loss"),
    "takes exactly the planned steps",
    "learns more together than alone",
]
"""The default run checks these with all faults at once, and on real data."""


def scenario(loss: float = 0.0, answers: str = "one", steps: int = STEPS) -> Scenario:
    settings = {**VERTICAL.settings, "answers": answers, "round_steps": ROUND_STEPS}
    manifest = Manifest(
        name="t", task="digits", parts=PEERS, steps=steps, strategy="federated", strategy_config=settings
    )
    manifest = replace(manifest, task_config=QUICK)
    faults = Faults(loss=loss, latency_s=0.05)
    return Scenario(manifest=manifest, peers=PEERS, seed=1, for_s=0, step_s=0.2, faults=faults)


def survivors(
    change: Callable[[list[Host], World], None] = lambda *_: None, answers: str = "one"
) -> list[Host]:
    """Train under a disturbance, and return the honest survivors."""
    described = scenario(answers=answers)
    world = build(described)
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
        pytest.param(one, marks=pytest.mark.thorough if one.name in THOROUGH else (), id=one.name)
        for one in REQUIREMENTS
        if one.try_ not in SLOW
    ],
)
def test_vertical_mode_conforms(requirement: Requirement) -> None:
    requirement.try_(VERTICAL)


def test_vertical_mode_survives_all_faults_at_once() -> None:
    survives_all_faults(VERTICAL)


@pytest.mark.parametrize("number", first_of(range(4), 2))
def test_any_death_causes_only_a_short_delay(number: int) -> None:
    """Peer 0 has the labels; the others are alike."""
    assert list(deaths(short(VERTICAL, peers=4), [number], every=7, late_s=60.0))


# -- on real data ----------------------------------------------------------------------------------


@pytest.mark.thorough
def test_together_they_beat_the_best_alone_despite_message_loss() -> None:
    described = replace(scenario(loss=0.3), checks=False)
    summary = run(described)
    assert summary.accuracy_worst is not None
    assert summary.alone_accuracy_best is not None
    assert summary.accuracy_worst > summary.alone_accuracy_best + 0.02
    assert summary.alone_accuracy < summary.alone_accuracy_best, "alone, each peer has only its own columns"
    assert summary.finished_share == 1


def test_a_run_on_real_data_is_deterministic() -> None:
    described = replace(scenario(loss=0.3, steps=ROUND_STEPS + 1), peers=2, checks=False)
    assert run(described).trace_digest == run(replace(described, alone=False)).trace_digest


@pytest.mark.parametrize("number", first_of(range(PEERS), 2))
def test_a_dead_partys_last_table_stays_in_use(usual: float, number: int) -> None:
    """Without party 1 altogether the accuracy would be 0.08 lower."""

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
