"""A member trains only in a stage that costs and reads no more than it has agreed to.

The file `agreed` has the last manifest that the user accepted. Without it, that is the swarm's first. A
member that follows has agreed to all experiments of an own task, unless they read its own files.
"""

from p2ptrain.home import experiments
from p2ptrain.home.swarms import SwarmFolder
from p2ptrain.migrations.manifest import read_manifest
from p2ptrain.planning import stage
from p2ptrain.system import durable, portable


def unagreed(folder: SwarmFolder) -> list[str]:
    """Return the costs that have risen since the user last agreed."""
    if folder.stage() == 1 or folder.root() is not None:
        return []
    current, manifest = folder.stage_manifest(), folder.manifest()
    if manifest.experiment and experiments.follows(folder) and not manifest.needs_files:
        return []
    agreed = _agreed(folder)
    return [] if agreed == current else stage.rising(read_manifest(agreed), read_manifest(current))


def read_anew(folder: SwarmFolder) -> list[str]:
    """Return the settings by which this stage may read more of the files, as `NAME=VALUE`."""
    current = folder.manifest()
    names = stage.read_anew(read_manifest(_agreed(folder)), current)
    return [f"{name}={current.task_config.get(name, '(as the files suggest)')}" for name in names]


def _agreed(folder: SwarmFolder) -> bytes:
    file = folder.path / "agreed"
    return portable.retry_while_locked(file.read_bytes) if file.exists() else folder.record().manifest


def agree(folder: SwarmFolder, manifest: bytes) -> None:
    durable.write(folder.path / "agreed", manifest)


def objection(folder: SwarmFolder) -> str:
    """Return why the daemon must pause, or ""."""
    rising = ", ".join(unagreed(folder))
    if rising and folder.manifest().experiment:
        return f"stage {folder.stage()} is another experiment, to which you have not agreed"
    return rising and f"stage {folder.stage()} needs more {rising} than you agreed to"
