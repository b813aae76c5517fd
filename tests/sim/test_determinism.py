"""A run is determined by its seed, whatever the hash seed. Conformance covers repeats in one process."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from p2ptrain.node.strategies import names
from p2ptrain.sim.conformance import scenario
from p2ptrain.sim.faults import draw
from p2ptrain.sim.scenario import run

REPOSITORY = Path(__file__).parents[2]

every_strategy = pytest.mark.parametrize("strategy", names())

IN_ANOTHER_PROCESS = """
from p2ptrain.sim.faults import draw
from p2ptrain.sim.scenario import run
from p2ptrain.node.strategies import names
from p2ptrain.sim.conformance import scenario
print(*[run(scenario(name, peers=5, steps=100, seed=5, faults=draw(5))).trace_digest for name in names()])
"""


def digest(strategy: str, seed: int) -> str:
    return run(scenario(strategy, peers=5, steps=100, seed=seed, faults=draw(seed))).trace_digest


@every_strategy
def test_another_seed_gives_another_run(strategy: str) -> None:
    digests = [run(scenario(strategy, peers=3, steps=100, seed=seed)).trace_digest for seed in range(2)]
    assert digests[0] != digests[1]


def test_a_run_does_not_depend_on_the_process() -> None:
    """The two processes use different hash seeds."""
    own = os.environ.get("PYTHONHASHSEED")
    done = subprocess.run(
        [sys.executable, "-c", IN_ANOTHER_PROCESS],
        cwd=REPOSITORY,
        env={**os.environ, "PYTHONHASHSEED": "1" if own == "0" else "0"},
        capture_output=True,
        text=True,
        check=True,
    )
    assert done.stdout.split() == [digest(name, 5) for name in names()]


def test_faults_depend_only_on_the_seed() -> None:
    assert [draw(seed) for seed in range(50)] == [draw(seed) for seed in range(50)]
    assert len(dict.fromkeys(map(repr, map(draw, range(50))))) == 50
