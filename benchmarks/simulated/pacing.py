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
from p2ptrain.cli.commands.bench import command as bench
from p2ptrain.coordination import averaging_rule
from p2ptrain.sim.solo_curve import SoloCurve
from p2ptrain.sim.timed_run import run

MNIST = "mnist --peers 8 --steps 400"
GPT = "shakespeare --set width=48 --set layers=2 --set context=32 --set batch_size=2"
SWARMS = {
    "steady": MNIST,
    "far apart": f"{MNIST} --latency 1s",
    "large batch": "digits --peers 8 --steps 300 --set batch_size=1024",
    "constant rate": f"{MNIST} --set schedule=constant",
    "churn": f"{MNIST} --steps 900 --churn 20% --session 30s",
    "GPT": f"{GPT} --peers 4 --steps 300",
}
"""Arguments of `bench together`."""


WITHOUT: dict[str, dict[str, dict[str, float]]] = {
    "steady": {
        "the slow rise of the gain": {"RISE_STEPS": 20, "LATE_RISE_STEPS": 20},
        "extra weight on the newest gradient": {"LEAD_MAX": 0},
        "the bound on the cost of exchanges": {"COST_SHARE": math.inf},
    },
    "constant rate": {"the fading of the gain at the end": {"FADE": 1e-9}},
    "far apart": {"the bound by drift": {"DRIFT": math.inf}},
    "large batch": {"the bound by the critical batch": {"CRITICAL": 1e9}},
    "churn": {
        "a latecomer's quick rise": {"LATE_RISE_STEPS": 300},
        "stale weights": {"STALE": math.inf},
    },
    "GPT": {
        "Muon's quick rise": {"MUON_RISE_STEPS": 300},
        "Muon's shorter momentum": {"HORIZON_POWER": 0},
        "slow momentum": {"SLOW_POWER": 0},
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
                    stack.enter_context(patch.object(averaging_rule, constant, value))
                runs = [run(scenario, seed) for seed in range(1, seeds + 1)]
            alone = [curve.steps_for(one.loss, steps * scenario.peers) or 0 for one in runs]
            speedups = [count * scenario.step_s / one.seconds for count, one in zip(alone, runs, strict=True)]
            store({"swarm": name, "without": rule, "speedups": [round(one, 2) for one in speedups]})


if __name__ == "__main__":
    main()
