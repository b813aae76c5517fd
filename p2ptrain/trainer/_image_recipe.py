"""Chooses how a new run trains a convolutional network from scratch. Does not import torch.

The choice is written into the run's settings. The tasks' own defaults stay, so older swarms keep their
recipe, and older members understand new swarms.
"""

from msgspec.structs import replace

from p2ptrain.protocol.manifest import Manifest, Settings
from p2ptrain.trainer.task import is_file_task

CIFAR: Settings = {
    "optimizer": "muon",
    "lr": 0.006,
    "lr_final": 0.0,
    "batch_size": 128,
    "augment": True,
    "dropout": 0.0,
}
PICTURES: Settings = {"optimizer": "muon"}
"""Both were chosen on validation data. The small network of `fashion` did worse with Muon (measured)."""

OF_AN_OPTIMIZER = ("optimizer", "lr", "momentum", "weight_decay", "clip")
"""Whoever sets one of these means it for the optimiser that they name, or else for the task's own."""


def for_run(task: str, typed: Settings) -> Settings:
    """Return the settings of a new run, which include all that the user has `typed`."""
    if any(name in typed for name in OF_AN_OPTIMIZER):
        return typed
    return _recipe(task, typed) | typed


def for_swarm(manifest: Manifest) -> Manifest:
    """Return a new swarm's manifest with its recipe. Nothing must yet be derived from the founder's files.

    The recipes were measured only under plain `gossip`. Format 1 admits version 0.1.0, which has no Muon.
    """
    if manifest.strategy != "gossip" or manifest.has_race or manifest.format == 1:
        return manifest
    if not manifest.has_alike_parts:  # skewed parts of `cifar10` did worse with it (measured)
        return manifest
    return replace(manifest, task_config=for_run(manifest.task, manifest.task_config))


def _recipe(task: str, typed: Settings) -> Settings:
    if task == "cifar10" and typed.get("model", "cnn3") == "cnn3":
        return CIFAR
    if task == "pictures" and is_file_task(task) and not typed.get("model"):
        is_older = typed.get("schema") or typed.get("reader") or typed.get("edition") == 1
        return {} if is_older else PICTURES
    return {}
