"""Builds a manifest, and explains an invalid one."""

from typing import Any

import msgspec
from msgspec.structs import replace

from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.validation import explain


def make_manifest(**values: Any) -> Manifest:
    """Build a manifest that every member will be able to read.

    Raises:
        ConfigError: a value is out of range.
        ManifestError: two values contradict each other.
    """
    try:
        manifest = msgspec.convert(values, Manifest)
        manifest.encode()
    except (msgspec.ValidationError, OverflowError) as error:
        raise ConfigError(f"invalid swarm settings: {explain(error)}") from None
    manifest.check()
    return manifest


def epochs_conflict(manifest: Manifest) -> str:
    """Return why this run cannot be counted in epochs; empty if it can."""
    from p2ptrain.sim.scenario import TOY

    if manifest.steps:
        return "give --steps or --epochs, not both"
    return "the toy task has no data" if manifest.task == TOY else ""


def with_steps(manifest: Manifest, epochs: int | None) -> Manifest:
    """Convert epochs over a part of average size into the manifest's steps.

    Raises:
        ConfigError: steps were given too, or the task has no data.
        ManifestError, ConfigError: the task or its data is missing.
    """
    if epochs is None:
        return manifest
    from p2ptrain.trainer.process.messages import Setup
    from p2ptrain.trainer.solo import steps_per_epoch

    if conflict := epochs_conflict(manifest):
        raise ConfigError(conflict, "leave out --epochs")
    names = ("task", "task_config", "seed", "parts", "pool")
    setup = Setup(**{name: getattr(manifest, name) for name in names})
    return replace(manifest, steps=epochs * steps_per_epoch(setup))
