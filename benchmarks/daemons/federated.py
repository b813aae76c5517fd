"""Four real daemons train the narrow VGG-16 under `federated` on loopback, beside the simulator's same swarm.

P2PTRAIN_DATA=FOLDER python -m benchmarks.daemons.federated
"""

import json
import time
from dataclasses import replace
from typing import Any

import click

from benchmarks.daemons.joining_pays import journal, swarm, wait
from benchmarks.methods import federated
from benchmarks.store import store
from p2ptrain.protocol.inputs import Evaluated

MEMBERS = 4
LONGEST_S = 3600


@click.command(help=__doc__.splitlines()[0])
@click.option("--steps", default=800, help="Of each member.")
@click.option("--seed", default=1)
def main(steps: int, seed: int) -> None:
    setting = replace(federated.NARROWED["VGG-16, independent"], nodes=MEMBERS, steps=steps)
    simulated = federated.train(setting, seed, "cpu")
    store({"steps": steps, "daemons": _on_daemons(steps, seed), "simulator": simulated})


def _on_daemons(steps: int, seed: int) -> dict[str, Any]:
    words = ["--task=cifar10", "--set=model=vgg16_narrow", "--strategy=federated", f"--parts={MEMBERS}"]
    words += [f"--steps={steps}", f"--seed={seed}", f"--pool={federated.POOL}"]
    with swarm(MEMBERS, *words) as members:
        began = time.monotonic()
        wait(members, lambda one: one.finished, LONGEST_S)
        seconds = time.monotonic() - began
        tested = json.loads(members[0].command("evaluate", "--json", "-"))
        inputs = [event for member in members for _, event in journal(member)]
    records = [one for one in inputs if isinstance(one, Evaluated) and one.tag.startswith("record:")]
    return {
        "seconds": round(seconds),
        "accuracy": tested["accuracy"],
        "curve": [round(one.accuracies[1], 3) for one in records],
    }


if __name__ == "__main__":
    main()
