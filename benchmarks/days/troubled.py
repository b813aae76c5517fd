"""Days with three mishaps each: is the final model sound, and how much of the sound work is in it?

    python -m benchmarks.days.troubled --seeds 1-30 --store
    python -m benchmarks.days.troubled --seeds 7 --events

Five people give about three hours each, at a random point of the loss curve. Once the mishaps are over, all
come back for a short while. The final model is the server's.
"""

import click

from benchmarks.days.__main__ import print_events
from benchmarks.store import store
from lab.days.troubled import day, figures


@click.command(help=__doc__)
@click.option("--seeds", default="1-30", help="Such as 7, 1,4 or 1-30.")
@click.option("--mishaps", "count", default=3)
@click.option("--events", is_flag=True, help="Also print what each member has logged.")
@click.option("--store", "stores", is_flag=True, help="Add the figures to benchmarks/results.")
def main(seeds: str, count: int, events: bool, stores: bool) -> None:
    for part in seeds.split(","):
        first, _, last = part.partition("-")
        for seed in range(int(first), int(last or first) + 1):
            run = day(seed, count)
            try:
                run.finish()
            finally:
                if events:
                    click.echo(f"{run.settings.visits} {run.settings.mishaps}")
                    print_events(run)
            (store if stores else click.echo)({"seed": seed, **figures(run)})


if __name__ == "__main__":
    main()
