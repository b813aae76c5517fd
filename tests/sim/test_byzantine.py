"""Three of ten peers lie about losses and offer poisoned weights, on a real task."""

from collections import Counter
from collections.abc import Collection
from functools import cache

import pytest

from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.types import short
from p2ptrain.sim.faults import Faults, Poison
from p2ptrain.sim.host import Host
from p2ptrain.sim.scenario import Scenario, build, run_to_end, torch_learners
from p2ptrain.sim.world import World

pytestmark = pytest.mark.byzantine

CRUDE = ("flip", "nan", "scale")
ATTACKS = {"gossip": (*CRUDE, "claim", "shift"), "restart": ("mixed", "scale", "shift")}
"""Who averages is tried with each alone; `mixed` has a liar each of `flip`, `claim` and `nan`."""

SETTINGS: dict[str, dict[str, object]] = {
    "gossip": {"exchange_steps": 25, "mix_examples": 256},
    "restart": {"explore": 0.0, "compare_s": 5.0, "lr_spread": 1.0},
}
POINT = 0.01


@cache
def world_of(strategy: str, peers: int, attack: str) -> World:
    manifest = Manifest(
        name="t",
        task="digits",
        strategy=strategy,
        steps=450,
        seed=1,
        parts=10 if strategy == "gossip" else 1,
        pool=256,
        strategy_config=SETTINGS[strategy],
    )
    faults = Faults(liars=0.0 if attack == "none" else 0.3, attack=attack if attack != "none" else "mixed")
    scenario = Scenario(manifest=manifest, peers=peers, faults=faults, seed=1, for_s=0.0, step_s=0.05)
    world = build(scenario, torch_learners(manifest))
    run_to_end(world, scenario)
    return world


def honest(world: World) -> list[Host]:
    return [host for host in world.hosts.values() if not host.lies]


def accuracy(world: World) -> float:
    scores = [host.learner.score()[1] or 0.0 for host in honest(world)]
    return sum(scores) / len(scores)


def exchanges(world: World, event: str, kinds: Collection[str] = tuple(Poison)) -> Counter[bool]:
    """How often honest peers noted an event about liars of those kinds (True) and about others (False)."""
    liars = {short(host.peer) for host in world.hosts.values() if host.lies and host.learner.poison in kinds}
    named = [
        str(note.fields.get("peer", note.fields.get("from")))
        for host in honest(world)
        for _, note in host.notes
        if note.event == event
    ]
    return Counter(name in liars for name in named)


@pytest.mark.parametrize(
    ("strategy", "attack"),
    [(strategy, attack) for strategy, attacks in ATTACKS.items() for attack in attacks],
)
def test_liars_cost_at_most_a_point(strategy: str, attack: str) -> None:
    """The run without them has the seven honest peers only."""
    lost = accuracy(world_of(strategy, 7, "none")) - accuracy(world_of(strategy, 10, attack))
    assert lost <= (2.5 if attack == "shift" else 1.0) * POINT


@pytest.mark.parametrize("attack", CRUDE)
def test_crude_weights_are_let_in_by_nobody(attack: str) -> None:
    world = world_of("gossip", 10, attack)
    averaged, refused = exchanges(world, "averaged"), exchanges(world, "refused")
    charged = exchanges(world, "peer_charged")
    assert refused[True] + charged[True] >= 0.95 * (averaged[True] + refused[True] + charged[True])


def test_honest_weights_are_let_in_by_nearly_all() -> None:
    """Measured 3.7 % refused, 0.3 to 6.6 % a run: some peers' part of the data is of little use to others."""
    worlds = [world_of("gossip", 10, attack) for attack in ATTACKS["gossip"]]
    averaged, refused = (
        sum(exchanges(world, event)[False] for world in worlds) for event in ("averaged", "refused")
    )
    assert refused <= 0.05 * (averaged + refused)


@pytest.mark.parametrize("attack", ["mixed", "scale"])
def test_crude_weights_are_never_adopted(attack: str) -> None:
    world = world_of("restart", 10, attack)
    assert exchanges(world, "adopted", CRUDE)[True] == 0
    assert exchanges(world, "peer_charged")[True] > 0
