"""A swarm's stages on disk. A stage is a run of its own, with the same members, link and credit.

The root signs the number and the manifest of the current stage into the swarm's state. Invariants:

- The files of a run in the swarm's folder belong to the highest N with a `stages/N/manifest`, or to 1.
- They are moved only while no daemon uses them, and that manifest is written last, so a crash does no harm.
"""

import shutil
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from p2ptrain.data.storage.cache import ShardCache
from p2ptrain.home.swarms import OwnData, SwarmFolder
from p2ptrain.migrations.manifest import read_manifest
from p2ptrain.protocol.errors import ConfigError, ManifestError
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.system import durable, portable
from p2ptrain.trainer import data_record

RUN_FILES = (
    "checkpoint",
    "blobs",
    "kept",
    "snapshots",
    "result",
    "history.*",
    "journal*",
    "progress.json",
    "highlights.json",
    "summaries",
)

WORKING_FILES = ("blobs/pieces", "snapshots", "journal*")
"""Nobody trains on in a past stage. Its last and best weights stay, and on a server its result."""


class PastStage(SwarmFolder):
    """A swarm as it was when a stage ended. Raises ConfigError if this computer has nothing of that."""

    def __init__(self, folder: SwarmFolder, stage: int) -> None:
        super().__init__(folder.path)
        self._stage = stage
        self._archive = _archive(folder, stage)
        self.checkpoint = self._archive / "checkpoint"
        self.blobs = self._archive / "blobs"
        self.kept = self._archive / "kept"
        if not (self.checkpoint.exists() or self.kept.exists()):
            raise ConfigError(f"this computer has no weights of stage {stage}", "leave out --stage")

    def manifest(self) -> Manifest:
        return read_manifest((self._archive / "manifest").read_bytes())

    def own_data(self) -> OwnData:
        """Return the files that the stage read. Its checkpoint's record names them, or else `earlier`."""
        now = super().own_data()
        noted = now.earlier[self._stage - 1 : self._stage]
        return replace(now, path=data_record.read(self.checkpoint).path or next(iter(noted), now.path))


def manifests(folder: SwarmFolder) -> dict[int, Manifest]:
    """Return the manifests of the stages that this computer has taken part in, and of the current one."""
    found = {1: read_manifest(folder.record().manifest)}
    for stage in range(2, folder.stage()):
        with suppress(OSError, ManifestError):
            found[stage] = read_manifest((_archive(folder, stage) / "manifest").read_bytes())
    return found | {folder.stage(): folder.manifest()}


def run_folder(folder: SwarmFolder, stage: int) -> Path:
    """Return where a stage has its `RUN_FILES`, if it has any here."""
    return folder.path if stage == _held(folder) else _archive(folder, stage)


def folder_of(checkpoint: Path) -> SwarmFolder:
    """Return the swarm, or its past stage, to which a folder of checkpoints belongs."""
    run = checkpoint.parent
    return (
        PastStage(SwarmFolder(run.parents[1]), int(run.name))
        if run.parent.name == "stages"
        else SwarmFolder(run)
    )


def enter(folder: SwarmFolder) -> None:
    """Put the last stage's files aside, if a new one has begun. May raise OSError."""
    stage = folder.stage()
    if stage == 1:
        return
    if (held := _held(folder)) < stage:
        folder.drop_inventory()
        archive = _archive(folder, held)
        durable.make_folder(archive)
        for path in [one for name in RUN_FILES for one in folder.path.glob(name)]:
            if not (archive / path.name).exists():
                durable.move(path, archive / path.name)
        ShardCache(folder.files).forget_places()
        if held == 1:
            durable.write(archive / "manifest", folder.record().manifest)
    folder.prepare()
    durable.make_folder(_archive(folder, stage))
    durable.write(_archive(folder, stage) / "manifest", folder.stage_manifest())
    for earlier in range(1, stage):
        _prune(_archive(folder, earlier))


def has_entered(folder: SwarmFolder) -> bool:
    """Return whether the files of a run in the swarm's folder are those of the current stage."""
    return _held(folder) >= folder.stage()


def _prune(archive: Path) -> None:
    has_checkpoint = (archive / "checkpoint" / "checkpoint.safetensors").exists()
    spare = ["checkpoint/checkpoint.previous.*"] if has_checkpoint else []
    for path in [one for name in (*WORKING_FILES, *spare) for one in archive.glob(name)]:
        if path.is_dir():
            shutil.rmtree(path, ignore_errors=True)
        else:
            portable.discard(path)


def _held(folder: SwarmFolder) -> int:
    names = (one.parent.name for one in folder.path.glob("stages/*/manifest"))
    return max((int(one) for one in names if one.isdecimal()), default=1)


def _archive(folder: SwarmFolder, stage: int) -> Path:
    return folder.path / "stages" / str(stage)
