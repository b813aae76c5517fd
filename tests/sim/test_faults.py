"""Random faults on 16 peers: all finish, all are informed, and no invariant breaks."""

import math

import pytest
from msgspec.structs import replace

from p2ptrain.node.lifecycle import State
from p2ptrain.node.strategies import names
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.sim.conformance import SimSwarm
from p2ptrain.sim.faults import Faults, draw
from p2ptrain.sim.host import Host
from p2ptrain.sim.scenario import Scenario, run
from tests.helpers import first_of

SEEDS = 200
CHUNK = 8

STEPS, STEP_S = 200, 0.1
"""Four rounds of most strategies."""


def drawn(seed: int) -> Faults:
    """Draw faults that stop while the slow peers are still training."""
    faults = draw(seed)
    return replace(faults, until_s=faults.until_s / 2)


def described(strategy: str, peers: int, seed: int, faults: Faults) -> Scenario:
    manifest = Manifest(name="t", task="toy", strategy=strategy, steps=STEPS)
    return Scenario(
        manifest=manifest, faults=faults, peers=peers, for_s=0, step_s=STEP_S, seed=seed, alone=False
    )


def check(seed: int) -> None:
    strategy = names()[seed % len(names())]
    faults = drawn(seed)
    summary = run(described(strategy, 16, seed, faults))
    assert summary.finished_share == 1.0, f"seed {seed}, {strategy}: {summary}"
    if not faults.liars:
        assert summary.informed_share == 1.0, f"seed {seed}, {strategy}: {summary}"


@pytest.mark.parametrize("first", first_of(range(0, SEEDS, CHUNK), 2))
def test_every_live_peer_finishes_and_knows_the_best_report(first: int) -> None:
    for seed in range(first, first + CHUNK):
        check(seed)


def test_a_peer_that_missed_the_finish_also_finishes() -> None:
    """With seed 1723, only one of five peers is up when it finishes."""
    faults = draw(1723)
    manifest = Manifest(name="t", task="toy", strategy="restart", steps=300)
    summary = run(Scenario(manifest=manifest, faults=faults, peers=5, for_s=0, seed=1723, alone=False))
    assert summary.finished_share == 1.0


@pytest.mark.parametrize("strategy", names())
def test_a_peer_that_missed_the_finish_catches_up(strategy: str) -> None:
    """Resuming from an old checkpoint must not be mistaken for lying."""
    for seed in range(6):
        swarm = SimSwarm(described(strategy, 4, seed, Faults()))
        swarm.world.run(7.0 + 2 * seed)
        late, *others = swarm.hosts[seed % 4 :] + swarm.hosts[: seed % 4]
        late.crash()
        assert swarm.world.run_until(lambda: all(has_ended(host) for host in others), 200.0), f"seed {seed}"  # noqa: B023
        late.start()
        assert swarm.finish(), f"seed {seed}"
        swarm.world.run(swarm.world.now + 1.0)
        worst = max(host.node.view(0.0).test_loss or math.inf for host in others)
        assert (late.node.view(0.0).test_loss or math.inf) < 1.15 * worst, f"seed {seed}"
        assert not any(host.note_counts.get("peer_charged") for host in swarm.hosts), f"seed {seed}"


def has_ended(host: Host) -> bool:
    return host.node.state is State.FINISHED
