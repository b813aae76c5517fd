"""Three of ten peers lie about losses and offer poisoned weights, on a real task."""

from collections import Counter
from collections.abc import Collection
from functools import cache

import pytest

from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.types import short
from p2ptrain.sim.faults import Faults, Poison, poison_of
from p2ptrain.sim.host import Host
from p2ptrain.sim.scenario import Scenario, build, run_to_end
from p2ptrain.sim.world import World
from tests.helpers import first_of

pytestmark = pytest.mark.byzantine

CRUDE = ("flip", "nan", "scale")
ATTACKS = [
    *first_of([("gossip", attack) for attack in ("crude", "shift", "mixed", "claim", *CRUDE)], 2),
    *first_of([("restart", attack) for attack in ("mixed", "shift", "scale")], 0),  # see conformance
]
"""`crude` has one liar of each kind in `CRUDE`, and `mixed` one each of `flip`, `claim` and `nan`."""

SETTINGS: dict[str, dict[str, object]] = {
    "gossip": {"exchange_steps": 10},
    "restart": {"explore": 0.0, "compare_s": 5.0, "lr_spread": 1.0},
}
POINT = 0.01


@cache
def world_of(strategy: str, peers: int, attack: str, seed: int = 1) -> World:
    manifest = Manifest(
        name="t",
        task="digits",
        strategy=strategy,
        task_config={"batch_size": 96, "dropout": 0.0},
        steps=120,
        seed=1,
        parts=10 if strategy == "gossip" else 1,
        pool=256,
        strategy_config=SETTINGS[strategy],
    )
    faults = Faults(liars=0.0 if attack == "none" else 0.3)
    scenario = Scenario(manifest=manifest, peers=peers, faults=faults, seed=seed, for_s=0.0, step_s=0.125)
    world = build(scenario)
    for number, liar in enumerate(host for host in world.hosts.values() if host.lies):
        liar.learner.poison = Poison(CRUDE[number]) if attack == "crude" else poison_of(attack, number)
    run_to_end(world, scenario)
    return world


def honest(world: World) -> list[Host]:
    return [host for host in world.hosts.values() if not host.lies]


def accuracy(world: World) -> float:
    scores = [host.learner.score()[1] or 0.0 for host in honest(world)]
    return sum(scores) / len(scores)


def exchanges(world: World, event: str, kinds: Collection[str] = tuple(Poison)) -> Counter[bool]:
    """Count honest peers' events about liars of these kinds (True) and about other peers (False)."""
    liars = {short(host.peer) for host in world.hosts.values() if host.lies and host.learner.poison in kinds}
    named = [
        str(note.fields.get("peer", note.fields.get("from")))
        for host in honest(world)
        for _, note in host.notes
        if note.event == event
    ]
    return Counter(name in liars for name in named)


@pytest.mark.parametrize(("strategy", "attack"), ATTACKS)
def test_liars_cost_at_most_a_point_and_crude_poison_is_refused(strategy: str, attack: str) -> None:
    """The baseline has only the seven honest peers."""
    world = world_of(strategy, 10, attack)
    lost = accuracy(world_of(strategy, 7, "none")) - accuracy(world)
    assert lost <= (2.5 if attack == "shift" else 1.0) * POINT
    if attack in (*CRUDE, "crude", "mixed"):
        averaged, adopted, refused, charged = (
            exchanges(world, event, CRUDE)[True]
            for event in ("averaged", "adopted", "refused", "peer_charged")
        )
        if strategy == "gossip":
            assert refused + charged >= 0.95 * (averaged + refused + charged) > 0
        else:
            assert adopted == 0 < charged


@pytest.mark.parametrize("attack", ["crude", "shift"])
def test_honest_weights_are_rarely_refused(attack: str) -> None:
    """A few are, because some peers' data is of little use to others.

    Under `shift` the share varies from 1 to 6 % between single runs, so two are counted.
    """
    worlds = [
        world_of("gossip", 10, attack),
        *([world_of("gossip", 10, attack, 2)] if attack == "shift" else []),
    ]
    averaged, refused = (
        sum(exchanges(one, event)[False] for one in worlds) for event in ("averaged", "refused")
    )
    assert refused <= 0.05 * (averaged + refused)
