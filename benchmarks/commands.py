"""Runs the `p2ptrain` commands behind some tables, and stores their JSON.

    python -m benchmarks.commands faults ring

`train` takes an hour, and needs idle cores.
"""

import json
import subprocess
import sys

import click

from benchmarks.store import store

GPT = "shakespeare --set width=48 --set layers=2 --set context=32 --steps 600 --seed 1"

TABLES = {
    "muon": (
        f"task run {GPT}",
        [
            "--set batch_size=16 --set optimizer=adamw --set lr=0.003",
            "--set batch_size=16",
            "--set batch_size=64",
        ],
    ),
    "muon-swarm": (
        f"simulate {GPT} --native --no-alone --parts 1 --upload 50Mbit --latency 25ms",
        ["--set batch_size=16 --peers 4 --strategy-set exchange_steps=50"],
    ),
    "liars": (
        "simulate mnist --peers 10 --parts 10 --steps 1200 --seed 1 --native --no-alone",
        ["--liars 0%", "--liars 30%"],
    ),
    "simulator": (
        "simulate toy --peers 1000 --loss 20% --for 60s --seed 7 --no-alone",
        ["--strategy restart", "--strategy gossip"],
    ),
    "scaffold": (
        "simulate mnist --peers 10 --parts 10 --strategy federated --skew 0.1 --pool 1000 --steps 920 "
        "--seed 1 --native --no-alone --set round_steps=184 --set participation=0.5 --set lr=0.1",
        ["--set algorithm=scaffold", "--set algorithm=fedavg"],
    ),
    "train": ("bench train --task text --set size=15m", ["--rounds 3 --seconds 25 --steps 84"]),
    "faults": (
        "simulate mnist --peers 8 --steps 600 --seed 1 --native --no-alone",
        [
            "--skew 0.1 --pool 500",
            "--skew 0.1 --objective own",
            "--liars 30%",
            "--loss 20% --churn 20% --partition 20%",
        ],
    ),
    "ring": (
        "bench together imagenet_synthetic --set batch_size=4 --upload 1Gbit --latency 1ms --peers 16",
        [
            *(f"--set model={name}" for name in ("vgg16", "vgg19", "resnet50", "resnet152")),
            "--set model=inceptionv4 --set size=299",
        ],
    ),
}
"""The words that a table's commands share, and those of each row."""


@click.command()
@click.argument("tables", nargs=-1, required=True, type=click.Choice(list(TABLES)))
def main(tables: tuple[str, ...]) -> None:
    for table in tables:
        shared, rows = TABLES[table]
        for row in rows:
            words = f"-m p2ptrain {shared} {row} --json".split()
            result = json.loads(subprocess.check_output([sys.executable, *words]))
            result.pop("lineage", None)  # long, and in no table
            store({"table": table, "row": row, "result": result})


if __name__ == "__main__":
    main()
