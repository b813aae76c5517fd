"""Plain `gossip` beside `gossip` with a race, from several learning rates. Steps include the race's.

    python -m benchmarks.simulated.race mnist --data FOLDER --rates 0.005,0.05,0.5 --store

A rate of 0 is the task's own. Figures are medians over the seeds, of the members' mean on the test data.
"""

from itertools import product
from pathlib import Path
from statistics import fmean, median

import click
import torch

from benchmarks.store import store
from p2ptrain.cli.common.context import use_data
from p2ptrain.cli.common.options import parse_settings
from p2ptrain.planning.costs import UPLINK
from p2ptrain.protocol.effects import Note
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.sim.conformance import SimSwarm
from p2ptrain.sim.faults import Faults
from p2ptrain.sim.host import Host
from p2ptrain.sim.scenario import Scenario
from p2ptrain.trainer.task import find

STEP_S = 0.2


def run(manifest: Manifest, members: int) -> dict[str, float]:
    """Simulate one run. `share` is the race's part of its time, and `hinted` counts those who advise one."""
    faults = Faults(upload=UPLINK, latency_s=0.025)
    swarm = SimSwarm(
        Scenario(manifest=manifest, peers=members, seed=manifest.seed, for_s=0, step_s=STEP_S, faults=faults)
    )
    ends = []

    def observe(host: Host, now: float) -> None:
        notes = (one for one in host.effects if isinstance(one, Note))
        ends.extend((now, one.fields["lr_scale"]) for one in notes if one.event == "race_ended")

    swarm.world.observers.append(observe)
    assert swarm.finish()
    losses, accuracies = zip(*(host.learner.score() for host in swarm.hosts), strict=True)
    times, scales = zip(*(ends or [(0.0, 1.0)]), strict=True)
    return {
        "loss": fmean(losses),
        "accuracy": fmean(accuracies),
        "share": max(times) / swarm.world.now,
        "lr_scale": median(scales),
        "hinted": sum("rate_too_high" in host.note_counts for host in swarm.hosts),
    }


@click.command(help=__doc__)
@click.argument("task")
@click.option("--data", type=click.Path(exists=True, path_type=Path), required=True)
@click.option("--set", "changes", multiple=True, metavar="NAME=VALUE")
@click.option("--rates", default="0")
@click.option("--members", default="4")
@click.option("--steps", default=1000)
@click.option("--seeds", default="1,2,3,4,5")
@click.option("--only-race", is_flag=True, help="Leave out plain `gossip`.")
@click.option("--store", "stores", is_flag=True, help="Add the figures to benchmarks/results.")
def main(
    task: str,
    data: Path,
    changes: tuple[str, ...],
    rates: str,
    members: str,
    steps: int,
    seeds: str,
    only_race: bool,
    stores: bool,
) -> None:
    torch.set_flush_denormal(True)
    use_data(str(data))
    for count, rate, race in product(
        map(int, members.split(",")), map(float, rates.split(",")), [True] if only_race else [False, True]
    ):
        settings = find(task).completed(parse_settings(changes) | ({"lr": rate} if rate else {}))
        fields = {"task_config": settings, "strategy_config": {"race": race}, "steps": steps, "codec": "auto"}
        runs = [
            run(Manifest(name="race", task=task, seed=int(seed), **fields), count)
            for seed in seeds.split(",")
        ]
        about = {"task": task, "data": data.name, "members": count, "lr": rate, "race": race}
        medians = {name: round(median(one[name] for one in runs), 4) for name in runs[0]}
        (store if stores else click.echo)(
            about | medians | {"accuracies": [round(one["accuracy"], 4) for one in runs]}
        )


if __name__ == "__main__":
    main()
