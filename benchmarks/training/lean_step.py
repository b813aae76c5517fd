"""The lean step on a CPU: whether it learns as the plain one does, and whether the usual step got slower.

python -m benchmarks.training.lean_step loss my.txt
python -m benchmarks.training.lean_step state english.txt other.txt --against OTHER_CHECKOUT
python -m benchmarks.training.lean_step speed my.txt --against OTHER_ENVIRONMENT/bin/python
"""

import json
import os
import subprocess
import sys
import tempfile
from contextlib import nullcontext
from pathlib import Path
from statistics import median
from unittest.mock import patch

import click
import torch
from msgspec.structs import replace

from benchmarks.prototype import editions
from benchmarks.simulated import group_rates
from benchmarks.store import store
from benchmarks.training.emulated_bf16 import EmulatedBf16
from p2ptrain.cli.common.context import use_data
from p2ptrain.protocol.effects import Evaluate, Train
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.types import OWN
from p2ptrain.sim import torch_learner
from p2ptrain.tasks import text as text_task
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
@click.argument("other", type=click.Path(exists=True, path_type=Path, resolve_path=True))
@click.option("--against", required=True, type=Path, help="A checkout of another version.")
def state(text: Path, other: Path, against: Path) -> None:
    """This version's step in bf16 against another's: from scratch and continuing, alone and with four."""
    root = Path(__file__).parents[2]
    with tempfile.TemporaryDirectory() as folder:
        (base := Path(folder, "base")).mkdir()
        group_rates.save_base(text, base)
        Path(folder, "p2ptrain").symlink_to(against.resolve() / "p2ptrain")
        command = [sys.executable, "-P", "-m", __spec__.name, "test-losses", text, other, base]
        found = {
            name: json.loads(subprocess.check_output(command, env=os.environ | {"PYTHONPATH": path}))
            for name, path in {"ours": str(root), "other": f"{folder}{os.pathsep}{root}"}.items()
        }
    store(found)


@main.command(hidden=True)
@text_argument
@click.argument("other")
@click.argument("base")
@patch.multiple(text_task.Config, held_examples=group_rates.held_examples, evaluated_at_once=64)
@patch("p2ptrain.trainer.training.trainer.HALVES_FROM", 1, create=True)  # micro-batches would be slow
def test_losses(text: Path, other: str, base: str) -> None:
    usual = {"data": "same", "context": 64, "batch_size": 4}
    scratch = {"size": "140k", "edition": 3}
    continuing = {"model": base, "recipe": "continue", "new_tokens": 256, "lr": 0.002, "lr_final": 0.02}
    setup_of, found = torch_learner.setup_of, {}
    with patch.object(torch_learner, "setup_of", lambda *args: replace(setup_of(*args), precision="bf16")):
        for name, data, settings in (("from scratch", text, scratch), ("continuing", other, continuing)):
            use_data(str(data))
            task = text_task.task.completed(usual | settings)
            for members, steps in ((1, 480), (4, 160)):
                run = editions.Settings(members=members, steps=steps, cycles=steps // 8)
                manifest = Manifest(name="state", task="text", task_config=task, steps=steps)
                losses = (editions.loss_of(replace(manifest, seed=seed), run) for seed in (1, 2, 3))
                found[f"{name}, {members}"] = [round(one, 4) for one in losses]
                click.echo(found, err=True)
    click.echo(json.dumps(found))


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
