"""Eight members have different classes: our strategies beside Flower's FedAvg and beside pooled data.

    python -m benchmarks.simulated.own_data mnist gossip federated --skew 0.1
    pip install flwr && python -m benchmarks.simulated.own_data mnist flower

A strategy runs as in `p2ptrain simulate TASK --peers 8 --steps 600 --native`. `pooled` is `gossip` on even
parts. Bytes are all that anybody sends, divided by the members.
"""

from statistics import fmean
from typing import Any

import click
from msgspec.structs import replace

from benchmarks.store import store
from p2ptrain.cli.commands.simulate import TASK_STEP_S
from p2ptrain.cli.common.context import use_data
from p2ptrain.cli.common.options import parse_settings
from p2ptrain.protocol.manifest import AUTO, Manifest
from p2ptrain.protocol.types import short
from p2ptrain.sim.faults import Faults
from p2ptrain.sim.invariants import InvariantChecker
from p2ptrain.sim.scenario import Scenario, build, run_to_end

MEMBERS = 8


def simulated(manifest: Manifest, faults: Faults) -> dict[str, Any]:
    scenario = Scenario(
        manifest=manifest,
        peers=manifest.parts,
        faults=faults,
        seed=manifest.seed,
        for_s=0,
        step_s=TASK_STEP_S,
    )
    world = build(scenario)
    InvariantChecker(world)
    run_to_end(world, scenario)
    hosts = list(world.hosts.values())
    honest = [host for host in hosts if not host.lies]
    charged = {
        note.fields["peer"] for host in honest for _, note in host.notes if note.event == "peer_charged"
    }
    accuracies = [host.learner.score()[1] for host in honest]
    return {
        "accuracy": round(fmean(accuracies), 4),
        "worst": round(min(accuracies), 4),
        "bytes": round(fmean(host.bytes_sent for host in hosts)),
        "honest_charged": sum(short(host.peer) in charged for host in honest),
    }


@click.command(help=__doc__)
@click.argument("task")
@click.argument("ways", nargs=-1, required=True)
@click.option("--data", help="The folder of the task's data.")
@click.option("--skew", default=0.1)
@click.option("--steps", default=600)
@click.option("--seeds", default="1,2,3")
@click.option("--liars", default=0, help="So many members cheat.")
@click.option("--attack", help="The liars only poison their weights, in this way.")
@click.option("--round-steps", default=20, help="Of Flower.")
@click.option("--set", "changes", multiple=True, metavar="NAME=VALUE", help="A setting of the task.")
def main(
    task: str, ways: tuple[str, ...], skew: float, liars: int, attack: str | None, **options: Any
) -> None:
    use_data(options["data"])
    settings = parse_settings(options["changes"])
    faults = Faults(liars=liars / MEMBERS, attack=attack or "mixed", role="both" if attack else "")
    common = Manifest(
        name=task,
        task=task,
        task_config=settings,
        parts=MEMBERS,
        skew=skew,
        steps=options["steps"],
        codec=AUTO,
    )
    for way in ways:
        for seed in map(int, options["seeds"].split(",")):
            manifest = replace(common, seed=seed)
            if way == "flower":
                from benchmarks.other_systems.flower import fedavg

                figures = fedavg(manifest, options["round_steps"])
            elif way == "pooled":
                figures = simulated(replace(manifest, skew=0.0), faults)
            else:
                figures = simulated(replace(manifest, strategy=way), faults)
            run = {"task": task, "way": way, "skew": skew, "liars": liars, "attack": attack, "seed": seed}
            store(run | {"set": " ".join(options["changes"])} | figures)


if __name__ == "__main__":
    main()
