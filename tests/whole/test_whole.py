"""After each burst of faults, every daemon holds a fresh report from every other within 20 s.

These are a few of the seeds that `python -m tests.whole` runs.
"""

import os
import site
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from multiprocessing import get_context
from multiprocessing.context import BaseContext
from pathlib import Path

import pytest

from lab.whole import scenario
from lab.whole.scenario import Result
from tests.helpers import first_of

ROOT = Path(__file__).parents[2]
"""Child processes import `tests` from here."""

SEEDS = {1: 20.0, 2: 20.0, 3: 20.0, 4: 20.0, 5: 20.0, 6: 10.0}
"""Virtual minutes per seed. Seed 6 uses gossip, which costs twice as much."""

QUICK = [(6, 10, 5.0), (5, 10, 8.0)]
"""Seed, peers and minutes. Ten is the smallest swarm that is not a full mesh."""

FULL = [(seed, 16, minutes) for seed, minutes in SEEDS.items()]
REAL_MINUTES = 3.0
"""Length of the runs with real TLS and signatures."""


def run(
    seed: int, peers: int, minutes: float, *, real: bool = False, context: BaseContext | None = None
) -> Result:
    """Run one seed in its own process."""
    with ProcessPoolExecutor(1, context or scenario.context(), site.addsitedir, (os.fspath(ROOT),)) as pool:
        return pool.submit(partial(scenario.run, seed, peers=peers, minutes=minutes, real=real)).result()


def check_recovery(seed: int, peers: int, minutes: float, *, real: bool = False) -> Result:
    result = run(seed, peers, minutes, real=real)
    again = f"seed {seed}; again: {scenario.command(seed, peers, minutes, real=real)}"
    assert result.failures == (), again
    assert result.healings, "a run without a storm shows nothing"
    assert max(result.healings) <= scenario.HEALED_S
    return result


@pytest.mark.parametrize(("seed", "peers", "minutes"), first_of([*QUICK, *FULL], 1))
def test_every_node_hears_from_every_other_soon_after_a_storm(seed: int, peers: int, minutes: float) -> None:
    result = check_recovery(seed, peers, minutes)
    assert sum(result.faults.values()) > minutes
    assert "peer_charged" not in result.notes


@pytest.mark.parametrize("seed", first_of([1, 2], 1))
def test_recovery_with_real_tls_and_signatures(seed: int) -> None:
    check_recovery(seed, 8, REAL_MINUTES, real=True)


@pytest.mark.thorough
def test_a_run_depends_only_on_its_seed() -> None:
    """Spawn the processes: forked ones share memory addresses, and therefore the order of sets."""
    apart = get_context("spawn")
    first, again = (run(11, 6, 4.0, context=apart) for _ in range(2))
    assert first.faults["stop"], "the run must include a clean shutdown"
    assert (first.trace, first.faults, first.healings) == (again.trace, again.faults, again.healings)
    assert run(11, 3, 1.0).trace != run(8, 3, 1.0).trace
