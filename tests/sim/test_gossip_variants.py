"""Gossip with non-default settings."""

import math
from collections.abc import Callable
from statistics import fmean
from typing import Any

import pytest
from msgspec.structs import replace

from p2ptrain.coordination.pair_exchange import Swap
from p2ptrain.coordination.robust_mixing import RobustMixing
from p2ptrain.node.lifecycle import State
from p2ptrain.node.strategies import load, settings
from p2ptrain.protocol.effects import Send, Train
from p2ptrain.protocol.errors import ManifestError
from p2ptrain.protocol.inputs import Input, TrainerReady
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.sim.conformance import ALL, REQUIREMENTS, SimSwarm, StrategyVariant
from p2ptrain.sim.faults import Faults
from p2ptrain.sim.host import Host
from p2ptrain.sim.scenario import Scenario, alone_score, toy_learner
from p2ptrain.sim.toy import SIZE
from tests.helpers import first_of
from tests.sim.watched import Watched
from tests.strategy_helpers import vector

Config = dict[str, Any]

VARIANTS: dict[str, Config] = {
    "momentum": {"outer": 0.5, "b": 0.7, "g": 0.7},
    "pieces": {"fragments": 4},
    "momentum, in pieces": {"fragments": 3, "outer": 0.3, "b": 0.7, "g": 0.5},
}
every_variant = pytest.mark.parametrize("config", VARIANTS.values(), ids=VARIANTS)

WIDEST = ("momentum, in pieces",)
"""It has every setting."""

CHECKED = (
    "1, 2, 3 and 5",
    "together",
    ALL,
    "NaN",
    "full disk",
    "distrusted",
    "paused",
    "trainer dies",
    "budget",
    "after finishing",
)
SINGLE_FAULTS = ("30 % loss", "30 % churn", "liars")


@pytest.mark.parametrize("variant", WIDEST)
@pytest.mark.parametrize("name", first_of(CHECKED + SINGLE_FAULTS, len(CHECKED)))
def test_variants_conform(variant: str, name: str) -> None:
    (requirement,) = [one for one in REQUIREMENTS if name in one.name]
    requirement.try_(StrategyVariant("gossip", VARIANTS[variant]))


class Varied(Watched):
    """A fuzzed node whose trainer reports its vector length, which fragments need."""

    def feed(self, event: Input) -> None:
        super().feed(replace(event, numbers=8) if isinstance(event, TrainerReady) else event)


@every_variant
@pytest.mark.parametrize("seed", first_of(range(2), 1))
def test_variants_survive_fuzzing(config: Config, seed: int) -> None:
    for wild in (False, True):
        Varied("gossip", seed, wild=wild, config=config).run(1_500)


STEPS, STEP_S, ROUND = 200, 0.1, 25


def described(peers: int, faults: Faults | None = None, steps: int = STEPS, **config: Any) -> Scenario:
    config = {"exchange_steps": ROUND, **config}
    manifest = Manifest(name="t", task="toy", strategy="gossip", steps=steps, strategy_config=config)
    profile = faults or Faults(latency_s=0.05)
    return Scenario(manifest=manifest, peers=peers, faults=profile, for_s=0.0, step_s=STEP_S)


def swarm(peers: int, faults: Faults | None = None, steps: int = STEPS, **config: Any) -> SimSwarm:
    return SimSwarm(described(peers, faults, steps, **config))


@pytest.fixture
def accept_all(monkeypatch: pytest.MonkeyPatch) -> None:
    """Accept all weights unclipped, to test only the arithmetic."""
    monkeypatch.setattr(RobustMixing, "accepts", lambda self, peer, own, mixed: True)
    monkeypatch.setattr(RobustMixing, "share", lambda self, distance: 1.0)


def width(learners: list[Any]) -> float:
    """Return the largest distance between two learners."""
    return max(math.dist(vector(one), vector(other)) for one in learners for other in learners)


def together(them: SimSwarm) -> float:
    return width([host.learner for host in them.hosts])


def alone(peers: int) -> float:
    """Return the largest distance between peers that never average."""
    learners = [toy_learner(described(peers), number, {}) for number in range(peers)]
    for learner in learners:
        learner.perform(Train(STEPS))
    return width(learners)


def watch(them: SimSwarm, look: Callable[[Host, float], None]) -> None:
    them.world.observers.append(look)


# -- settings --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("config", "words"),
    [
        ({"outer": 0.9}, "diverges in pairs"),
        ({"g": 0.0}, "a number above 0"),
    ],
)
def test_invalid_settings_are_explained(config: Config, words: str) -> None:
    rules = load("gossip")
    with pytest.raises(ManifestError, match=words):
        settings(rules, Manifest(name="t", task="toy", strategy_config=config))


# -- fragments -------------------------------------------------------------------------------------


def test_fragments_are_small_until_the_final_averaging(accept_all: None) -> None:
    them, sizes = swarm(8, fragments=4), dict[int, list[int]]()

    def look(host: Host, now: float) -> None:
        swaps = [e.message for e in host.effects if isinstance(e, Send) and isinstance(e.message, Swap)]
        for swap in swaps:
            sizes.setdefault(swap.turn, []).append(swap.size_bytes)

    watch(them, look)
    assert them.finish()
    whole, last = 8 * SIZE, STEPS // ROUND
    assert {size for turn, found in sizes.items() if turn < last for size in found} == {whole // 4}
    assert {size for turn, found in sizes.items() if turn >= last for size in found} == {whole}
    assert together(them) < 1e-9


# -- partners --------------------------------------------------------------------------------------


def met(them: SimSwarm) -> list[int]:
    """Return the number of distinct partners of each peer."""
    partners = [
        {note.fields["peer"] for _, note in host.notes if note.event == "averaged"} for host in them.hosts
    ]
    return [len(found) for found in partners]


def test_each_of_eight_peers_has_three_partners(accept_all: None) -> None:
    them = swarm(8, steps=400)
    assert them.finish()
    assert set(met(them)) == {3}


# -- peers that are not alike ----------------------------------------------------------------------


@pytest.mark.parametrize("config", [{}, *VARIANTS.values()], ids=["defaults", *VARIANTS])
def test_slow_peers_neither_hold_others_up_nor_are_lost(config: Config) -> None:
    """A third of them take ten times as long."""
    scenario = replace(described(9, Faults(latency_s=0.05, slow=0.3), **config), seed=4)
    them, ended = SimSwarm(scenario), dict[int, float]()

    def look(host: Host, now: float) -> None:
        if host.node.state is State.FINISHED:
            ended.setdefault(host.number, now)

    watch(them, look)
    assert them.finish()
    slow = [host for host in them.hosts if host.step_s > STEP_S]
    fast = [ended[host.number] for host in them.hosts if host not in slow]
    assert 2 <= len(slow) <= 5
    assert max(fast) < STEPS * STEP_S + 20.0 + 12 * 3.0, "settling, and 12 meetings, each with a slow one"
    assert min(ended[host.number] for host in slow) > 2 * max(fast)
    together, alone = (
        fmean(losses)
        for losses in zip(
            *((host.learner.score()[0], alone_score(scenario, host)[0]) for host in slow), strict=True
        )
    )
    assert together < 0.95 * alone
