"""Does a learning rate that suits one computer suit a group that trains adapters under `diloco`?

    python -m benchmarks.simulated.group_rates english.txt other.txt

The base is the scale model, trained on the first text. It is continued on the second, with new tokens.
"""

import tempfile
from pathlib import Path
from unittest.mock import patch

import click
import torch

from benchmarks.store import store
from p2ptrain.cli.common.context import use_data
from p2ptrain.cli.common.simulated import swarm_of
from p2ptrain.planning import momentum
from p2ptrain.planning.costs import UPLINK
from p2ptrain.protocol.effects import Train
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.sim import timed_run
from p2ptrain.sim.faults import Faults
from p2ptrain.sim.scenario import Scenario
from p2ptrain.sim.torch_learner import TorchLearner
from p2ptrain.tasks import text

BASE_STEPS = 1500
TASK = {"data": "same", "lora": 4, "new_tokens": 256, "context": 32, "batch_size": 2, "lr_final": 0.02}
STEPS = 400
MEMBERS = 12
ROUNDS = {"fragments": 1, "interval": 8, "scale_batch": False}


def save_base(english: Path, folder: Path) -> None:
    use_data(str(english))
    settings = text.task.completed({"size": "140k", "edition": 2, "batch_size": 8})
    learner = TorchLearner(Manifest(name="base", task="text", task_config=settings, steps=BASE_STEPS), 0)
    learner.perform(Train(BASE_STEPS))
    text.export(learner._engine._trainer.net, text.task.configure(settings), "transformers", folder)


def loss_of(manifest: Manifest, members: int) -> float:
    if members == 1:
        learner = TorchLearner(manifest, 0)
        learner.perform(Train(manifest.steps, members=1))
        return learner.score()[0]
    faults = Faults(upload=UPLINK, latency_s=0.025)
    scenario = Scenario(
        manifest=manifest, peers=1, for_s=0, step_s=6, checks=False, like=10**7, budget=0, faults=faults
    )
    return timed_run.run(swarm_of(scenario, members), manifest.seed).loss


def held_examples(_: text.Config, split: str) -> int:
    return 512 if split == "test" else 16


@click.command(help=__doc__)
@click.argument("english", type=click.Path(exists=True, path_type=Path))
@click.argument("other", type=click.Path(exists=True, path_type=Path))
@click.option("--seed", default=1)
@patch.multiple(text.Config, held_examples=held_examples, evaluated_at_once=64)
def main(english: Path, other: Path, seed: int) -> None:
    torch.set_flush_denormal(True)
    with tempfile.TemporaryDirectory() as base:
        save_base(english, Path(base))
        use_data(str(other))
        task = text.task.completed(TASK | {"model": base, "recipe": "continue", "warmup": 20})

    def at(rate: float) -> Manifest:
        rounds = {"strategy": "diloco", "strategy_config": ROUNDS}
        return Manifest(
            name="rates", task="text", task_config=task | {"lr": rate}, steps=STEPS, seed=seed, **rounds
        )

    alone = {rate: loss_of(at(rate), 1) for rate in (task["lr"], 0.005, 0.01, 0.02, 0.04)}
    best = min(alone, key=alone.get)
    group = {"ours": at(task["lr"]), "unguarded": at(best), "guarded": momentum.limited(at(best))}
    losses = {name: loss_of(one, MEMBERS) for name, one in group.items()}
    store({"text": other.name, "our_rate": task["lr"], "best_rate": best, "alone": alone, **losses})


if __name__ == "__main__":
    main()
