"""Chooses how a new run trains a convolutional network from scratch. Does not import torch.

The choice is written into the run's settings, so that a stored run keeps the recipe of its weights.
"""

from msgspec.structs import replace

from p2ptrain.protocol.manifest import Manifest, Settings
from p2ptrain.trainer.file_tasks import about

PHOTOS: Settings = {
    "optimizer": "muon",
    "lr": 0.006,
    "lr_final": 0.0,
    "batch_size": 128,
    "augment": True,
    "dropout": 0.0,
}
"""Chosen on validation data. The small network of `fashion` did worse with Muon (measured)."""

FEDERATED: Settings = PHOTOS | {"lr": 0.008, "batch_size": 64, "label_smoothing": 0.1, "warmup": 20}
"""For edition 2 of `federated`, which raises this rate with the number of nodes."""

WEIGHT_DECAY: Settings = {"weight_decay": 0.1}
"""Under batch norm, growing weights shorten the steps too early. That serves only a run without an end."""

PHOTO_TASKS = ("cifar10",)
MODELS = ("cnn3", "vgg16_narrow")

OF_AN_OPTIMIZER = ("optimizer", "lr", "momentum", "weight_decay", "clip")
"""Whoever sets one of these means it for the optimiser that they name, or else for the task's own."""

BESIDE_THE_METHOD = {"round_steps", "quorum", "examples", "report_s", "ask_again_s", "silence_s", "settle_s"}
"""The settings of `federated` that do not ask for another way to move the global weights."""

BALANCE_MIN = 0.8
"""Parts that differ more than this were not measured under `federated`."""


def for_run(task: str, typed: Settings) -> Settings:
    """Return the settings of a new run, which include all that the user has `typed`."""
    return _recipe(task, typed) | typed


def for_swarm(manifest: Manifest, epochs: int | None = None) -> Manifest:
    """Return a new swarm's manifest with its recipe. Nothing must yet be derived from the founder's files.

    The recipes were measured only under plain `gossip` and `federated`.
    """
    typed = manifest.task_config
    if _is_plain_gossip(manifest):
        return replace(manifest, task_config=for_run(manifest.task, typed))
    if _is_plain_federated(manifest) and _recipe(manifest.task, typed) is PHOTOS:
        rounds = manifest.strategy_config | {"edition": 2}
        recipe = FEDERATED | WEIGHT_DECAY if manifest.steps or epochs else FEDERATED
        return replace(manifest, task_config=recipe | typed, strategy_config=rounds)
    return manifest


def _is_plain_gossip(manifest: Manifest) -> bool:
    """Skewed parts of `cifar10` did worse with the recipe (measured)."""
    return manifest.strategy == "gossip" and not manifest.has_race and manifest.has_alike_parts


def _is_plain_federated(manifest: Manifest) -> bool:
    is_plain = manifest.strategy == "federated" and manifest.strategy_config.keys() <= BESIDE_THE_METHOD
    is_balanced = not manifest.skew and (manifest.balance is None or manifest.balance >= BALANCE_MIN)
    return is_plain and is_balanced and manifest.has_comparable_losses


def _recipe(task: str, typed: Settings) -> Settings:
    if any(name in typed for name in OF_AN_OPTIMIZER):
        return {}
    if task in PHOTO_TASKS and typed.get("model", "cnn3") in MODELS:
        return PHOTOS
    return about(task).recipe(typed)
