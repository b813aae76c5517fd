"""The lean step on a CPU: whether it learns as the plain one does, and whether the usual step got slower.

python -m benchmarks.training.lean_step loss my.txt
python -m benchmarks.training.lean_step speed my.txt --against OTHER_ENVIRONMENT/bin/python
"""

import subprocess
import sys
from contextlib import nullcontext
from pathlib import Path
from statistics import median

import click
import torch

from benchmarks.store import store
from benchmarks.training.emulated_bf16 import EmulatedBf16
from p2ptrain.protocol.effects import Evaluate, Train
from p2ptrain.protocol.types import OWN
from p2ptrain.trainer.data import folders
from p2ptrain.trainer.engine import Engine
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.weights.blobs import MemoryBlobs

TIMED = """
import sys, time, torch
from p2ptrain.trainer.data import folders
from p2ptrain.trainer.learner import parts_of_task
from p2ptrain.trainer.process.messages import Setup

torch.set_num_threads(1)
folders.set_user_data(sys.argv[1])
settings = {"size": sys.argv[2], "batch_size": 4, "context": 128}
trainer = parts_of_task(Setup(task="text", task_config=settings, threads=1, costs=False)).trainer
times = []
for _ in range(10):
    began = time.process_time()
    trainer.take_step()
    times.append(time.process_time() - began)
print(min(times))
"""
"""Uses only names that every release has."""

text_argument = click.argument("text", type=click.Path(exists=True, path_type=Path, resolve_path=True))


@click.group(help=__doc__)
def main() -> None:
    torch.set_num_threads(1)


def final_loss(size: str, steps: int, seed: int, *, is_lean: bool) -> float:
    settings = {"size": size, "context": 64}
    local = {"precision": "bf16" if is_lean else "f32", "threads": 1, "costs": False}
    engine = Engine(Setup(task="text", task_config=settings, seed=seed, steps=steps, **local), MemoryBlobs())
    assert engine._trainer.is_lean == is_lean
    with EmulatedBf16() if is_lean else nullcontext():
        engine.perform(Train(steps))
        return engine.perform(Evaluate("", (OWN,))).losses[0]


@main.command()
@text_argument
@click.option("--size", default="1m")
@click.option("--steps", default=300)
def loss(text: Path, size: str, steps: int) -> None:
    """The plain step in float32 against the lean one in bf16, with three seeds."""
    folders.set_user_data(str(text))
    store(
        {
            name: [round(final_loss(size, steps, seed, is_lean=name == "lean"), 4) for seed in (1, 2, 3)]
            for name in ("plain", "lean")
        }
    )


@main.command()
@text_argument
@click.option("--against", required=True, help="The Python of an environment with another version.")
@click.option("--size", default="5m")
def speed(text: Path, against: str, size: str) -> None:
    """The two versions take turns, five times each."""
    times: dict[str, list[float]] = {sys.executable: [], against: []}
    for _ in range(5):
        for python, found in times.items():
            found.append(float(subprocess.check_output([python, "-P", "-c", TIMED, text, size])))
    ours, theirs = (median(found) for found in times.values())
    store({"step_s": round(ours, 4), "other_step_s": round(theirs, 4), "ratio": round(ours / theirs, 3)})


if __name__ == "__main__":
    main()
