"""Four real daemons train the narrow VGG-16 under `federated` on loopback, beside the simulator's same swarm.

P2PTRAIN_DATA=FOLDER python -m benchmarks.daemons.federated
"""

import json
import time
from dataclasses import replace
from typing import Any

import click

from benchmarks.daemons.joining_pays import swarm, wait
from benchmarks.methods import federated
from benchmarks.store import store
from p2ptrain._bench.local_swarm import LocalDaemon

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
        logged = [line for member in members for line in _log(member)]
        tested = json.loads(members[0].command("evaluate", "--json", "-"))
    rounds = sorted((one for one in logged if one.get("event") == "round"), key=lambda one: one["round"])
    return {
        "seconds": round(seconds),
        "accuracy": tested["accuracy"],
        "refused": sum(one.get("event") == "refused" for one in logged),
        "participants": [one["participants"] for one in rounds],
        "curve": [round(one["accuracy"], 3) for one in rounds],
    }


def _log(member: LocalDaemon) -> list[dict[str, Any]]:
    lines = member.command("logs", "--json", "--level=debug", "-n", "100000").splitlines()
    return [json.loads(line) for line in lines]


if __name__ == "__main__":
    main()
