"""Takes out special cases of pacing in turn, and measures the speedup.

    python -m benchmarks.simulated.pacing [SWARM]... --data FOLDER

FOLDER has MNIST and tinyshakespeare.txt, unless they can be downloaded.
"""

import math
from contextlib import ExitStack
from unittest.mock import patch

import click
from msgspec.structs import replace

from benchmarks.store import store
from p2ptrain.cli import bench
from p2ptrain.sim.solo_curve import SoloCurve
from p2ptrain.sim.speedup import run

MNIST = "mnist --peers 8 --steps 400"
GPT = "shakespeare --set width=48 --set layers=2 --set context=32 --set batch_size=2"
SWARMS = {
    "steady": MNIST,
    "far apart": f"{MNIST} --latency 1s",
    "large batch": "digits --peers 8 --steps 500 --set batch_size=256",
    "constant rate": f"{MNIST} --set schedule=constant",
    "churn": f"{MNIST} --steps 900 --churn 20% --session 30s",
    "slow": f"{MNIST} --steps 900 --slow 25%",
    "GPT": f"{GPT} --peers 4 --steps 300",
}
"""Arguments of `bench together`."""

PACING = "coordination.pacing"
STEP = "trainer.training.learning_rate"

WITHOUT: dict[str, dict[str, dict[str, float]]] = {
    "steady": {
        "the slow rise of the gain": {f"{PACING}.RISE_STEPS": 20, f"{PACING}.LATE_RISE_STEPS": 20},
        "extra weight on the newest gradient": {f"{STEP}.LEAD_MAX": 0},
    },
    "constant rate": {"the fading of the gain at the end": {f"{PACING}.FADE": 1e-9}},
    "far apart": {"the bound by drift": {f"{PACING}.DRIFT": math.inf}},
    "large batch": {"the bound by the critical batch": {f"{PACING}.CRITICAL": 1e9}},
    "churn": {
        "a latecomer's quick rise": {f"{PACING}.LATE_RISE_STEPS": 300},
        "the gradual fall of the gain": {f"{PACING}.FALL_STEPS": 1e-9},
        "stale weights": {f"{PACING}.STALE": math.inf},
    },
    "slow": {"shares by speed": {f"{PACING}.UNLIKE": math.inf}},
    "GPT": {
        "Muon's quick rise": {f"{PACING}.MUON_RISE_STEPS": 300},
        "Muon's shorter momentum": {f"{STEP}.HORIZON_POWER": 0},
        "slow momentum": {"trainer.training.slow_momentum.SLOW_POWER": 0},
    },
}
"""By swarm: each rule, and the constants that switch it off."""


@click.command()
@click.argument("swarms", nargs=-1, type=click.Choice(list(SWARMS)))
@click.option("--data")
@click.option("--seeds", default=3)
def main(swarms: tuple[str, ...], data: str | None, seeds: int) -> None:
    for name in swarms or SWARMS:
        words = SWARMS[name].split() + (["--data", data] if data else [])
        with bench.together.make_context("pacing", words) as context:
            options = context.params
            scenario = replace(bench._scenario(options["task"], options), peers=options["peers"][0])
        curve, steps = SoloCurve(scenario.manifest), options["steps"]
        for rule, constants in {"": {}, **WITHOUT[name]}.items():
            with ExitStack() as stack:
                for constant, value in constants.items():
                    stack.enter_context(patch(f"p2ptrain.{constant}", value))
                runs = [run(scenario, seed, steps) for seed in range(1, seeds + 1)]
            alone = [curve.steps_for(one.loss, steps * scenario.peers) or 0 for one in runs]
            speedups = [count * scenario.step_s / one.seconds for count, one in zip(alone, runs, strict=True)]
            store({"swarm": name, "without": rule, "speedups": [round(one, 2) for one in speedups]})


if __name__ == "__main__":
    main()
