"""A network of images from scratch, with the recipe of new swarms and with the task's own settings.

    python -m benchmarks.simulated.images cifar10 new old --passes 2
    python -m benchmarks.simulated.images cifar10 new old --passes 2 --members 4 --classes different
    python -m benchmarks.simulated.images pictures new old --passes 20 --pictures fashion

Members run `gossip`, and each has a part of the data. With different classes, the parts of a built-in task
have a skew of 0.1, and the folders of `pictures` have no class in common. The accuracy is that of the first
member's result on the data set's test images. The CPU time is that of all members' steps.
"""

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import click
import numpy as np
import torch
from msgspec.structs import replace
from torch import Tensor

from benchmarks.pictures.folders import CLASSES, write
from benchmarks.store import store
from p2ptrain.cli.common.context import use_data
from p2ptrain.cli.common.options import parse_settings
from p2ptrain.operations.swarms.manifests import with_steps
from p2ptrain.protocol.effects import Effect, Evaluate, Split, Train
from p2ptrain.protocol.inputs import Input
from p2ptrain.protocol.manifest import AUTO, Manifest
from p2ptrain.protocol.types import OWN
from p2ptrain.sim.host import Host
from p2ptrain.sim.scenario import Scenario, build, run_to_end
from p2ptrain.sim.torch_learner import TorchLearner
from p2ptrain.tasks.pictures.config import side_of
from p2ptrain.tasks.pictures.reading import ImageFolder
from p2ptrain.trainer import image_recipe, recipe
from p2ptrain.trainer.data import folders
from p2ptrain.trainer.task import find
from p2ptrain.trainer.training.precision import cpu_has_bf16
from p2ptrain.trainer.weights.vector import Vector

SKEW = 0.1
POOL = 500
PICTURES = 2000
"""In all members' folders together."""

EXAMPLE_S = 1e-3
"""The virtual time that an example takes, so that a larger batch gets no more exchanges."""


class Learner(TorchLearner):
    """Computes as a daemon chooses to on this CPU, and leaves out the tests that only its owner would see."""

    cpu_s = 0.0

    def perform(self, effect: Effect) -> Input | None:
        mode = self._engine._trainer.compute_mode
        mode.channels_last, mode.bf16 = True, cpu_has_bf16()
        if isinstance(effect, Evaluate) and effect.split is Split.TEST:
            effect = replace(effect, examples_max=2)
        began = time.process_time()
        reply = super().perform(effect)
        self.cpu_s += (time.process_time() - began) * isinstance(effect, Train)
        return reply


def read(data: str, split: str) -> tuple[Tensor, ...]:
    task = find(data)
    return task.data(task.configure({"full": True} if data == "fashion" else {}), split).tensors


def unseen(data: str) -> tuple[Tensor, ...]:
    return read(data, "test")


def save(folder: Path, number: int, image: Tensor, label: int) -> tuple[Path, int]:
    file = folder / CLASSES[label] / f"{number}.png"
    write(file, image.permute(1, 2, 0).squeeze().numpy())
    return file, label


@contextmanager
def own_folders(data: str, members: int, classes: str, seed: int) -> Iterator[Path]:
    """Yield a folder that has one of pictures for each member."""
    images, labels = read(data, "train")
    with TemporaryDirectory() as name:
        os.environ["XDG_CACHE_HOME"] = name
        chosen = np.random.default_rng(seed).permutation(10 * PICTURES)[:PICTURES]
        for count, at in enumerate(chosen):
            label = int(labels[at])
            owner = (label if classes == "different" else count) % members
            save(Path(name, str(owner)), at, images[at], label)
        yield Path(name)


def trained(manifest: Manifest, members: int, homes: Path | None = None) -> list[Host]:
    def learner(number: int) -> Learner:
        if homes:
            folders.set_user_data(str(homes / str(number)))
        return Learner(manifest, number)

    task = find(manifest.task)
    step_s = EXAMPLE_S * recipe.of(task, task.configure(manifest.task_config)).batch_size
    scenario = Scenario(manifest=manifest, peers=members, seed=manifest.seed, for_s=0, step_s=step_s)
    world = build(scenario, learner)
    run_to_end(world, scenario)
    return list(world.hosts.values())


def figures(manifest: Manifest, hosts: list[Host], images: Tensor, labels: Tensor) -> dict[str, Any]:
    task = find(manifest.task)
    cfg = task.configure(manifest.task_config)
    net = task.model(cfg).eval()
    kept = hosts[0].node.context.result.kept
    Vector(net).load(hosts[0].learner.contribution(kept.offer.blob if kept else OWN, ()))
    with torch.no_grad():
        batches = (task.prepared(cfg, (some, None), False)[0] for some in images.split(100))
        scores = torch.cat([net(one.contiguous(memory_format=torch.channels_last)) for one in batches])
    return {
        "accuracy": round((scores.argmax(1) == labels).float().mean().item(), 4),
        "steps": hosts[0].learner.step,
        "cpu_s": round(sum(host.learner.cpu_s for host in hosts), 1),
        "refused": sum(note.event == "refused" for host in hosts for _, note in host.notes),
    }


def built_in(manifest: Manifest, members: int, classes: str, passes: int) -> dict[str, Any]:
    is_skewed = classes == "different"
    manifest = replace(manifest, parts=members, skew=SKEW * is_skewed, pool=0 if is_skewed else POOL)
    manifest = with_steps(manifest, passes or None)
    return figures(manifest, trained(manifest, members), *unseen(manifest.task))


def pictures(manifest: Manifest, members: int, classes: str, passes: int, data: str) -> dict[str, Any]:
    task = find("pictures")
    with own_folders(data, members, classes, manifest.seed) as homes:
        folders.set_user_data(str(homes / "0"))
        settings = task.completed(manifest.task_config | {"classes": ",".join(CLASSES)})
        cfg = task.configure(settings)
        steps = passes * PICTURES // (members * cfg.batch_size)
        manifest = replace(manifest, task_config=settings, steps=steps)
        hosts = trained(manifest, members, homes)
        images, labels = (some[:PICTURES] for some in unseen(data))
        files = [save(homes / "unseen", at, images[at], int(labels[at])) for at in range(PICTURES)]
        folder = ImageFolder(files, side_of(cfg), None)
        pixels = torch.stack([folder[at][0] for at in range(PICTURES)])
        order = torch.tensor([cfg.names.index(name) for name in CLASSES])
        return figures(manifest, hosts, pixels, order[labels])


@click.command(help=__doc__)
@click.argument("task")
@click.argument("recipes", nargs=-1, required=True, type=click.Choice(["new", "old"]))
@click.option("--data", help="The folder of the data sets.")
@click.option("--pictures", "source", default="cifar10", help="The data set that fills the folders.")
@click.option("--passes", default=0, help="Over all the data; 0 trains until the loss stops improving.")
@click.option("--members", default=1)
@click.option("--classes", type=click.Choice(["equal", "different"]), default="equal")
@click.option("--seeds", default="1")
@click.option("--set", "changes", multiple=True, metavar="NAME=VALUE", help="A setting of the task.")
def main(task: str, recipes: tuple[str, ...], source: str, **options: Any) -> None:
    use_data(options["data"])
    run = {name: options[name] for name in ("members", "classes", "passes")}
    names = {
        "task": task,
        "data": source if task == "pictures" else task,
        "set": " ".join(options["changes"]),
    }
    for seed in map(int, options["seeds"].split(",")):
        for name in recipes:
            settings = parse_settings(options["changes"])
            settings = image_recipe.for_run(task, settings) if name == "new" else settings
            manifest = Manifest(name=task, task=task, task_config=settings, seed=seed, codec=AUTO)
            found = (
                pictures(manifest, **run, data=source) if task == "pictures" else built_in(manifest, **run)
            )
            store(names | run | {"recipe": name, "seed": seed} | found)


if __name__ == "__main__":
    main()
