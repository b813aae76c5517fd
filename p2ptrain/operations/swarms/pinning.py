"""Signs what a researcher's task is now, since its files are soon edited again."""

import math
import time
from typing import Any

import msgspec
from msgspec.structs import replace

from p2ptrain.operations.frontend import waiting, warn
from p2ptrain.protocol.errors import ConfigError, P2PTrainError
from p2ptrain.protocol.experiment import DEFAULTS_MAX, Experiment, Sketch
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.traits import Traits
from p2ptrain.protocol.types import Seconds
from p2ptrain.trainer import source_files
from p2ptrain.trainer.task import Task, find, is_built_in, user_code

VERSION_CHARS_MAX = 100
BEST_BY_CHARS_MAX = 41

TWICE_S: Seconds = 10.0
"""Data that loads within this time is loaded again, to see whether it is the same twice."""


def is_own(manifest: Manifest) -> bool:
    """Return whether a swarm trains a task of the user's."""
    return not (manifest.is_attached or is_built_in(manifest.task))


def setting_names(task: Task) -> list[str]:
    return [one.name for one in getattr(msgspec.inspect.type_info(task.config), "fields", ())]


def pinned(manifest: Manifest, name: str = "") -> Manifest:
    """Add the task's version and traits, every setting's value, and the digests of its code and its data."""
    task = find(manifest.task, manifest.format)
    if not (isinstance(task.version, str) and 0 < len(task.version) <= VERSION_CHARS_MAX):
        raise ConfigError("the task's version is no short text", 'use one such as "2"')
    if not (isinstance(task.best_by, str) and len(task.best_by) <= BEST_BY_CHARS_MAX):
        raise ConfigError("the task's `best_by` is no metric's name", 'use one such as "dice", or "-error"')
    if task.best_by and not manifest.has_comparable_losses:
        raise ConfigError(
            "`best_by` needs members whose validation data are alike",
            "add `--pool`, or leave out `best_by`",
        )
    cfg = task.configure(manifest.task_config)
    resolved = {one: getattr(cfg, one) for one in setting_names(task)}
    # JSON has no infinity, so each member's code keeps such a default.
    plain = {
        name: one
        for name, one in resolved.items()
        if isinstance(one, bool | int | str) or (isinstance(one, float) and math.isfinite(one))
    }
    data = {} if task.inspect is not None or manifest.by_columns else _sketches(task, cfg)
    owners = [one for one in task.config.__mro__ if not one.__module__.startswith("p2ptrain.")]
    defaults = [f"{owner.__name__}.{one}" for owner in owners for one in plain if one in vars(owner)]
    del defaults[DEFAULTS_MAX:]
    code = source_files.digests(manifest.task, defaults)
    experiment = Experiment(name=name, code=code, defaults=tuple(defaults), data=data, best_by=task.best_by)
    settings = manifest.task_config | plain
    manifest = replace(manifest, task_version=task.version, task_config=settings, traits=_traits(task, cfg))
    return replace(manifest, pins_version=True, experiment=experiment)


def _traits(task: Task, cfg: Any) -> Traits:
    """Return what the task declares, as every member will read it."""
    with user_code("`traits` fails"):
        traits = msgspec.convert(msgspec.to_builtins(task.traits(cfg)), Traits) if task.traits else Traits()
        if traits.summaries and not (task.head and task.head(cfg)):
            raise ConfigError("the task's traits ask for summaries, but it has no `head`", "give it one")
    return traits


def _sketches(task: Task, cfg: Any) -> dict[str, Sketch]:
    """A founder that only keeps the swarm going may lack the data."""
    import torch

    from p2ptrain.trainer.data import sketch
    from p2ptrain.trainer.data.loader import load_cached
    from p2ptrain.trainer.seeds import Randomness

    found, load = {}, load_cached.__wrapped__
    try:
        with (
            waiting("reading the data"),
            Randomness(torch.device("cpu")).borrowed(),
            user_code("`data` fails"),
        ):
            for split in ("train", "test", *["validation"] * bool(task.validation)):
                began, examples = time.monotonic(), load(task, cfg, split)
                again = load(task, cfg, split) if time.monotonic() - began < TWICE_S else examples
                found[split] = sketch.sketch_of(examples, again)
    except P2PTrainError as error:
        warn(f"members' data will not be compared with yours, which cannot be read: {error.message}")
        return {}
    if not all(one.read for one in found.values()):
        warn("the data is not the same twice, so only its size is compared; see `p2ptrain task check`")
    return found
