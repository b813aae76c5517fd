"""The speedups of `gossip` on small models: `python -m benchmarks.simulated.small_models mnist`."""

import json
import subprocess
import sys

import click

from benchmarks.store import store

CASES = {
    "mnist": "mnist",
    "fashion": "fashion --set full=true",
    "gpt": "shakespeare --set width=48 --set layers=2 --set context=32 --set batch_size=2",
}


@click.command()
@click.argument("case", type=click.Choice(list(CASES)))
@click.option("--peers", default="2,4,8")
def main(case: str, peers: str) -> None:
    words = f"-m p2ptrain bench together {CASES[case]} --peers {peers} --json".split()
    for row in json.loads(subprocess.check_output([sys.executable, *words]))["rows"]:
        store({"case": case, **{name: row[name] for name in ("peers", "speedup", "speedups", "shown")}})


if __name__ == "__main__":
    main()
