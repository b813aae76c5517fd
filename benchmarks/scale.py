"""Runs the cases of the scale model, stores their figures, and prints them as a table.

    python -m benchmarks.scale run scale.txt 8x1500 churn --seeds 1,2,3
    python -m benchmarks.scale show

All cases take hours, so each run is stored when it ends. Several commands can share the work.
"""

import json
import subprocess
import sys
from math import nan
from pathlib import Path
from statistics import median

import click

from lab.results import TUNED_ON, runs_of

RESULTS = Path(__file__).parent / "results" / "scale.jsonl"


USUAL = "--like 125M --step-time 1s --upload 20Mbit --latency 25ms --peers 8 --steps 750"
SIZES = {2: 3000, 4: 3000, 8: 1500, 16: 1500}

CASES = {
    **{f"{peers}x{steps}": f"--peers {peers} --steps {steps}" for peers, steps in SIZES.items()},
    "eight": "",
    "six": "--peers 6",
    "speeds": "--speeds 2,2,1,1,0.5,0.5,0.5,0.5",
    "churn": "--churn 20%",
    **{
        f"{attack}-{role}": f"--liars 25% --attack {attack} --role {role}"
        for attack in ("flip", "scale", "noise")
        for role in ("contributor", "aggregator")
    },
    "64": "--peers 64",
    "batch": "--set batch_size=16",
    "budget": "--budget 5GB",
    "350M": "--like 350M --step-time 1.9s",
    "350M-10Mbit": "--like 350M --upload 10Mbit",
    "350M-50Mbit": "--like 350M --upload 50Mbit",
    **{
        f"{strategy}-{like}": f"--peers 4 --like {like} --strategy {strategy}"
        for like in ("1M", "10M", "125M")
        for strategy in ("diloco", "gossip")
    },
}
"""Options of `bench together text`, which replace the usual ones."""

FIGURES = ("speedup", "loss", "shown", "busy", "bits", "accused")


@click.group()
def main() -> None:
    pass


@main.command()
@click.argument("data", type=click.Path(exists=True))
@click.argument("cases", nargs=-1, type=click.Choice(list(CASES)))
@click.option("--seeds", default="1,2,3")
def run(data: str, cases: tuple[str, ...], seeds: str) -> None:
    """Measure some cases, or all."""
    RESULTS.parent.mkdir(exist_ok=True)
    for case in cases or CASES:
        for seed in seeds.split(","):
            words = f"-m p2ptrain bench together text {USUAL} {CASES[case]} --seed {seed} --json".split()
            printed = subprocess.check_output([sys.executable, *words, "--data", data])
            result = json.loads(printed)
            (found,) = result["rows"][0]["runs"]
            figures = {name: round(found[name] or 0, 4) for name in FIGURES}
            figures["alone"] = {one["steps"]: round(one["loss"], 4) for one in result["curve"]}
            figures["text"] = Path(data).name
            with RESULTS.open("a", encoding="utf-8") as file:
                file.write(json.dumps({"case": case, "seed": int(seed), **figures}) + "\n")


@main.command()
@click.option("--text", default=TUNED_ON, help="The name of the text file.")
def show(text: str) -> None:
    """Print the medians, of the latest run of each seed."""
    click.echo(f"| case | by seed | {' | '.join(FIGURES)} |")
    for case in CASES:
        if runs := runs_of(case, text):
            figures = [
                (max if name == "accused" else median)([one[name] for one in runs if name in one] or [nan])
                for name in FIGURES
            ]
            each = ", ".join(f"{one['speedup']:.2f}" for one in runs)
            click.echo(f"| {case} | {each} | {' | '.join(f'{one:.4g}' for one in figures)} |")


if __name__ == "__main__":
    main()
