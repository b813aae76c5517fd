"""Peers that hold different columns of the same rows, by `--strategy federated --set mode=vertical`."""

from collections.abc import Callable
from statistics import fmean

import pytest
from msgspec.structs import replace

from p2ptrain.node.lifecycle import State
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.sim.conformance import REQUIREMENTS, Requirement, SimSwarm, StrategyVariant, ended
from p2ptrain.sim.conformance import scenario as short
from p2ptrain.sim.faults import Faults, Poison
from p2ptrain.sim.host import Host
from p2ptrain.sim.scenario import Scenario, alone_score, build, run, torch_learners
from p2ptrain.sim.world import World

VERTICAL = StrategyVariant("federated", {"mode": "vertical"})
PEERS, STEPS = 4, 200

SLOW = ("keeps little", "gone for ever", "same seed")
"""Requirements that take long: the first is tried in the strategy's other modes, the others in part below."""


def scenario(loss: float = 0.0, seed: int = 1, answers: str = "one") -> Scenario:
    settings = {**VERTICAL.settings, "answers": answers}
    manifest = Manifest(
        name="t", task="digits", parts=PEERS, steps=STEPS, strategy="federated", strategy_config=settings
    )
    faults = Faults(loss=loss, latency_s=0.05)
    return Scenario(manifest=manifest, peers=PEERS, seed=seed, for_s=0, step_s=0.1, faults=faults)


def lived(change: Callable[[list[Host], World], None] = lambda *_: None, answers: str = "one") -> list[Host]:
    """Let them train, with something that happens to them, and return those who are left and honest."""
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
    """The accuracy that they reach if nothing happens."""
    return accuracy(lived())


@pytest.fixture(scope="module", params=["one", "all"])
def without_one(request: pytest.FixtureRequest) -> tuple[str, float]:
    """Who has the answers, and the accuracy that they reach if another one was never there."""

    def be_away(hosts: list[Host], world: World) -> None:
        world.run(0.0)
        hosts[3].crash()

    return request.param, accuracy(lived(be_away, request.param))


# -- what every strategy must do -------------------------------------------------------------------


@pytest.mark.parametrize(
    "requirement",
    [
        pytest.param(one, marks=pytest.mark.byzantine if "liars" in one.name else (), id=one.name)
        for one in REQUIREMENTS
        if not any(words in one.name for words in SLOW)
    ],
)
def test_it(requirement: Requirement) -> None:
    requirement.try_(VERTICAL)


@pytest.mark.parametrize("number", range(4))
def test_they_end_in_time_whoever_dies_and_whenever(number: int) -> None:
    described = short(VERTICAL, peers=4)
    usual = ended(SimSwarm(described))
    for messages in range(1 + number, usual.hosts[number].messages_sent, 7):
        swarm = SimSwarm(described)
        swarm.die(swarm.hosts[number], messages)
        ended(swarm, f"peer {number} was gone after {messages} messages")
        assert swarm.world.now < usual.world.now + 60.0, (number, messages)


# -- on real data ----------------------------------------------------------------------------------


def test_together_they_know_more_than_the_best_alone_though_messages_vanish() -> None:
    described = replace(scenario(loss=0.3), checks=False)
    summary = run(described)
    assert summary.accuracy_worst is not None
    assert summary.alone_accuracy_best is not None
    assert summary.accuracy_worst > summary.alone_accuracy_best + 0.02
    assert summary.finished_share == 1
    assert run(replace(described, alone=False)).trace_digest == summary.trace_digest


@pytest.mark.parametrize("number", range(PEERS))
def test_who_dies_takes_no_more_than_its_share_along(usual: float, number: int) -> None:
    """What it said last still counts, goals too: had it never been there, .08 would be missing."""

    def die(hosts: list[Host], world: World) -> None:
        world.run(12.0)
        hosts[number].crash()
        world.run(30.0)
        others = [host.node.view(world.now).activity for host in hosts if host.alive]
        assert all("who has the answers" in said for said in others) == (number == 0)

    left = lived(die)
    assert len(left) == PEERS - 1
    assert accuracy(left) > usual - 0.06, number


@pytest.mark.byzantine
@pytest.mark.parametrize("poison", [Poison.NAN, Poison.FLIP, Poison.NOISE, Poison.SCALE])
def test_a_liar_is_not_listened_to(without_one: tuple[str, float], poison: Poison) -> None:
    """The others come as far as without its columns."""

    def lie(hosts: list[Host], _: World) -> None:
        hosts[3].lies, hosts[3].learner.poison = True, poison

    answers, usual = without_one
    assert accuracy(lived(lie, answers)) > usual - 0.02


def test_without_who_has_the_answers_the_others_wait_and_say_so(usual: float) -> None:
    """They go on when it comes."""

    def come_late(hosts: list[Host], world: World) -> None:
        world.run(0.0)
        hosts[0].crash()
        world.run(100.0)
        for host in hosts[1:]:
            view = host.node.view(world.now)
            assert (view.step, view.loss) == (0, None)
            assert "the answers" in view.activity
        hosts[0].start()

    assert accuracy(lived(come_late)) > usual - 0.02


def test_alone_a_peer_has_its_own_columns_only() -> None:
    described = scenario()
    world = build(described, torch_learners(described.manifest))
    scores = [alone_score(described, host)[1] or 0.0 for host in world.hosts.values()]
    assert min(scores) < 0.6 < max(scores), "the middle of a digit tells more than its edge"
