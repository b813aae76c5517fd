"""A public swarm's first evening: strangers come within 45 minutes. How much of their time is in the model?

    python -m benchmarks.days.evening --people 200 --stay 80 --seeds 1,2

The plan is for twelve people, two weeks and `350m`. Members have 20 Mbit/s, and the server 100. To save time
there are 8 fragments in place of 32, which `--fragments` changes.
"""

import gc

import click

from benchmarks.store import store
from lab.days.evening import Evening


@click.command(help=__doc__)
@click.option("--people", default=200)
@click.option("--stay", default=80, help="In minutes.")
@click.option("--fragments", default=8)
@click.option("--seeds", default="1,2")
def main(people: int, stay: int, fragments: int, seeds: str) -> None:
    gc.set_threshold(1_000_000)  # or collecting takes a good part of the time
    for seed in map(int, seeds.split(",")):
        run = Evening(people, 60.0 * stay, fragments=fragments, seed=seed).finish()
        store({"people": people, "stay": stay, "fragments": fragments, "seed": seed} | run.figures())


if __name__ == "__main__":
    main()
