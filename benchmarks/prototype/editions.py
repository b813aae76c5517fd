"""Compares recipes and outer rules with the product's own GPT and trainer, at any size and without a network.

    python -m benchmarks.prototype.editions linux.txt "edition=2 steps=400" "steps=300" "steps=300 level=1"

Each argument is one run; see `Settings`. All fragments travel at once and without delay.
"""

from dataclasses import asdict, dataclass
from pathlib import Path

import click
import msgspec
import torch
from torch import Tensor

from benchmarks.store import store
from p2ptrain.cli.common.context import use_data
from p2ptrain.data.config import EDITION
from p2ptrain.protocol.effects import Train
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.sim.torch_learner import TorchLearner
from p2ptrain.strategies.diloco import Config
from p2ptrain.trainer.diloco import rule
from p2ptrain.trainer.task import find
from p2ptrain.trainer.training.muon import orthogonalised
from p2ptrain.trainer.weights.vector import VectorSpec


@dataclass(frozen=True)
class Settings:
    """steps, batch: of each member. level: whether the mean's singular values are levelled, as in IsoLoCo."""

    size: str = "1m"
    edition: int = EDITION
    members: int = 12
    steps: int = 400
    batch: int = 4
    cycles: int = 100
    level: bool = False
    seed: int = 1


def in_two_bits(values: Tensor) -> Tensor:
    return torch.from_numpy(rule.decode(rule.encode(values.numpy()), len(values)))


def level(mean: Tensor, spec: VectorSpec) -> None:
    """Each hidden matrix keeps its norm."""
    for matrix in (one.view(mean) for one in spec.entries if "_proj" in one.name):
        flat = orthogonalised(matrix[None])[0]
        matrix.copy_(flat * matrix.norm() / flat.norm())


def trained_loss(run: Settings) -> float:
    task = {"data": "shared", "size": run.size, "edition": run.edition, "batch_size": run.batch}
    task = find("text").completed(task)
    manifest = Manifest(name="editions", task="text", task_config=task, steps=run.steps, seed=run.seed)
    return loss_of(manifest, run)


def loss_of(manifest: Manifest, run: Settings) -> float:
    """Return the test loss. Of `run`, only the steps and what concerns the group count."""
    learners = [TorchLearner(manifest, number) for number in range(run.members)]
    vectors = [one._engine._trainer.vector for one in learners]
    shared = vectors[0].flat.clone()
    velocity = torch.zeros_like(shared)
    rate, momentum = Config().outer(run.members, 1, run.cycles)
    for cycle in range(1, run.cycles + 1):
        for one in learners:
            one.perform(Train(cycle * run.steps // run.cycles - one.step, members=run.members))
        if run.members == 1 or cycle == run.cycles:
            continue
        updates = [in_two_bits(one.flat - shared) for one in vectors]
        mean = torch.stack(updates).mean(0)
        if run.level:
            level(mean, vectors[0].spec)
        step = torch.from_numpy(rule.outer_step(velocity.numpy(), in_two_bits(mean).numpy(), rate, momentum))
        shared += step
        for one, update in zip(vectors, updates, strict=True):
            one.flat += step - update
    vectors[0].load(torch.stack([one.flat for one in vectors]).mean(0))
    return learners[0].score()[0]


@click.command(help=__doc__)
@click.argument("text", type=click.Path(exists=True, path_type=Path))
@click.argument("runs", nargs=-1, required=True)
def main(text: Path, runs: tuple[str, ...]) -> None:
    torch.set_flush_denormal(True)
    use_data(str(text))
    for words in runs:
        given = dict(word.split("=") for word in words.split())
        if unknown := given.keys() - Settings.__dataclass_fields__:
            raise click.UsageError(f"unknown settings: {', '.join(unknown)}")
        run = msgspec.convert(given, Settings, strict=False)
        store({"text": text.name, "run": words, **asdict(run), "loss": round(trained_loss(run), 4)})


if __name__ == "__main__":
    main()
