"""Crash-safe checkpoints from which training resumes exactly.

A checkpoint is a safetensors file whose metadata holds `CheckpointInfo` as JSON and a SHA-256 of that and the
tensors. The previous checkpoint is kept in case the latest is unreadable.
"""

import hashlib
import os
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

import msgspec
import safetensors
from msgspec import Struct
from safetensors.torch import save_file
from torch import Tensor

from p2ptrain.protocol.errors import WeightsError
from p2ptrain.trainer.task import Task, settings_of
from p2ptrain.trainer.training.optimizer import Number
from p2ptrain.trainer.weights.vector import VectorSpec, raw_bytes

LATEST = "checkpoint.safetensors"
PREVIOUS = "checkpoint.previous.safetensors"
REFUSED = "checkpoint.refused.safetensors"
REFUSED_PREVIOUS = "checkpoint.refused.previous.safetensors"
PART = "checkpoint.part"
UNFINISHED = ".tmp*"
"""Temporary files of safetensors, as large as a checkpoint, which a killed process leaves behind."""


class CheckpointInfo(Struct, frozen=True, forbid_unknown_fields=True):
    """A checkpoint's metadata. memory: the strategy's state. numbers: the optimiser's scalar state."""

    fingerprint: str
    step: int
    lr_scale: float
    memory: bytes
    numbers: dict[str, Number]


@dataclass(frozen=True)
class CheckpointState:
    """A checkpoint in memory. Its tensors are read-only."""

    facts: CheckpointInfo
    tensors: dict[str, Tensor]


def fingerprint(task: Task, cfg: Any, seed: int, spec: VectorSpec) -> str:
    """Return a digest of everything that must match for a run to resume from a checkpoint."""
    parts = (task.name, task.version, settings_of(cfg), seed, spec)
    return hashlib.sha256(msgspec.json.encode(parts)).hexdigest()


class Checkpoints(Protocol):
    def save(self, state: CheckpointState) -> None:
        """Replace the latest state. Raises WeightsError on failure."""

    def load(self, fingerprint: str) -> tuple[CheckpointState | None, list[str]]:
        """Return the latest usable state, and notices about unusable ones."""


class MemoryCheckpoints:
    """A simulated peer's checkpoints, which outlive its engine."""

    def __init__(self) -> None:
        self._state: CheckpointState | None = None

    def save(self, state: CheckpointState) -> None:
        self._state = state

    def load(self, fingerprint: str) -> tuple[CheckpointState | None, list[str]]:
        fits = self._state is not None and self._state.facts.fingerprint == fingerprint
        return (self._state if fits else None), []


class FolderCheckpoints:
    def __init__(self, folder: Path) -> None:
        self._folder = folder
        folder.mkdir(parents=True, exist_ok=True)
        for leftover in (folder / PART, *folder.glob(UNFINISHED)):
            with suppress(OSError):
                leftover.unlink(missing_ok=True)

    def save(self, state: CheckpointState) -> None:
        """Write to a temporary file, and rename it once it is on disk."""
        part, latest = self._folder / PART, self._folder / LATEST
        text = msgspec.json.encode(state.facts)
        metadata = {"facts": text.decode(), "sha256": _digest(text, state.tensors)}
        tensors = {name: tensor.contiguous() for name, tensor in state.tensors.items()}
        try:
            save_file(tensors, part, metadata)
            _flush(part)
            if latest.exists():
                latest.replace(self._folder / PREVIOUS)
            part.replace(latest)
            _flush_folder(self._folder)
        except (OSError, safetensors.SafetensorError) as error:
            with suppress(OSError):
                part.unlink(missing_ok=True)  # free the space on a full disk
            raise WeightsError(
                f"the checkpoint could not be written: {error}", "free some disk space"
            ) from error

    def load(self, fingerprint: str) -> tuple[CheckpointState | None, list[str]]:
        """Read the latest checkpoint, or else the previous one. Unusable files are renamed, not deleted."""
        notices: list[str] = []
        for name, aside in ((LATEST, REFUSED), (PREVIOUS, REFUSED_PREVIOUS)):
            path = self._folder / name
            if not path.exists():
                continue
            try:
                return _read(path, fingerprint), notices
            except WeightsError as error:
                path.replace(self._folder / aside)
                notices.append(f"{error.message}; it is kept as {aside}")
        return None, notices


def peek(folder: Path, fingerprint: str) -> CheckpointState:
    """Read the latest usable state without changing files, even during a save. Raises WeightsError."""
    failure = WeightsError("no checkpoint has been saved yet", "run `p2ptrain start` to train")
    for path in (folder / LATEST, folder / PREVIOUS, folder / LATEST):
        try:
            return _read(path, fingerprint)
        except WeightsError as error:
            failure = error if path.exists() else failure
    raise failure


def _read(path: Path, fingerprint: str) -> CheckpointState:
    try:
        with safetensors.safe_open(path, framework="pt") as file:
            metadata = file.metadata() or {}
            tensors = {name: file.get_tensor(name).clone() for name in file.keys()}  # noqa: SIM118 - no mapping
        text = metadata["facts"].encode()
        facts = msgspec.json.decode(text, type=CheckpointInfo)
    except (OSError, KeyError, safetensors.SafetensorError, msgspec.DecodeError, UnicodeError) as error:
        raise WeightsError(f"the checkpoint {path.name} cannot be read: {error}") from error
    if metadata.get("sha256") != _digest(text, tensors):
        raise WeightsError(f"the checkpoint {path.name} is damaged")
    if facts.fingerprint != fingerprint:
        raise WeightsError(f"the checkpoint {path.name} belongs to another task or task version")
    return CheckpointState(facts, tensors)


def _digest(text: bytes, tensors: dict[str, Tensor]) -> str:
    """Hash a checkpoint's contents to detect disk corruption."""
    digest = hashlib.sha256(text)
    for name in sorted(tensors):
        tensor = tensors[name]
        digest.update(f"\0{name}\0{tensor.dtype}\0{tuple(tensor.shape)}\0".encode())
        digest.update(raw_bytes(tensor))
    return digest.hexdigest()


def _flush(path: Path) -> None:
    with path.open("rb+") as file:
        os.fsync(file.fileno())


def _flush_folder(folder: Path) -> None:
    """Make the renames durable. Windows cannot open folders, and orders renames itself."""
    if os.name == "nt":
        return
    handle = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(handle)
    finally:
        os.close(handle)
