"""Runs the cases of the scale model, stores their figures, and prints them as a table.

    python -m benchmarks.scale run scale.txt 8x1500 churn --seeds 1,2,3
    python -m benchmarks.scale show

All cases take hours, so each run is stored when it ends. Several commands can share the work.
"""

import json
import subprocess
import sys
from pathlib import Path
from statistics import median

import click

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
    "budget": "--budget 5GB",
    "350M-10Mbit": "--like 350M --upload 10Mbit",
    "350M-50Mbit": "--like 350M --upload 50Mbit",
    **{
        f"{strategy}-{like}": f"--peers 4 --like {like} --strategy {strategy}"
        for like in ("1M", "10M", "125M")
        for strategy in ("diloco", "gossip")
    },
}
"""Options of `bench together text`, which replace the usual ones."""

PAGE = Path(__file__).parents[1] / "docs" / "RESULTS.md"
SHOWN = {
    "eight": "eight equal members",
    "speeds": "their speeds differ fourfold",
    "churn": "each crashes once a minute, and is away a fifth of the time",
    "flip-contributor": "two of them send reversed updates",
    "noise-contributor": "two send noise",
    "scale-contributor": "two send scaled updates",
    "scale-aggregator": "two return scaled means",
    "flip-aggregator": "two return reversed means",
    "noise-aggregator": "two return noise as the mean",
    "six": "the six honest ones alone",
    "budget": "eight with 5 GB a day, mostly from its first burst",
    "350M-50Mbit": "350 million parameters at 50 Mbit/s",
    "350M-10Mbit": "the same at 10 Mbit/s: slower than one computer in so short a run",
}
"""The rows of that page's table."""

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
            (found,) = json.loads(printed)["rows"][0]["runs"]
            figures = {name: round(found[name] or 0, 4) for name in FIGURES}
            with RESULTS.open("a", encoding="utf-8") as file:
                file.write(json.dumps({"case": case, "seed": int(seed), **figures}) + "\n")


def runs_of(case: str) -> list[dict[str, float]]:
    stored = map(json.loads, RESULTS.read_text("utf-8").splitlines())
    latest = {one["seed"]: one for one in stored if one["case"] == case}
    return [latest[seed] for seed in sorted(latest)]


@main.command()
def page() -> None:
    """Write the table of docs/RESULTS.md."""
    rows = ["<!-- generated -->", "", "| swarm | speedup | seeds | case |", "|---|---|---|---|"]
    for case, title in SHOWN.items():
        speedups = [one["speedup"] for one in runs_of(case)]
        rows.append(f"| {title} | {median(speedups):.1f} | {len(speedups)} | `{case}` |")
    before, _, rest = PAGE.read_text("utf-8").partition(rows[0])
    PAGE.write_text(before + "\n".join([*rows, "", rest[rest.index("<!-- end") :]]), "utf-8")


@main.command()
def show() -> None:
    """Print the medians, of the latest run of each seed."""
    click.echo(f"| case | by seed | {' | '.join(FIGURES)} |")
    for case in CASES:
        if runs := runs_of(case):
            figures = [(max if name == "accused" else median)(one[name] for one in runs) for name in FIGURES]
            each = ", ".join(f"{one['speedup']:.2f}" for one in runs)
            click.echo(f"| {case} | {each} | {' | '.join(f'{one:.4g}' for one in figures)} |")


if __name__ == "__main__":
    main()
