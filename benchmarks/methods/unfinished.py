"""Keeps what an interrupted experiment has done, so that the same command goes on from there."""

import hashlib
import io
from typing import Any

import torch

from benchmarks.store import RESULTS
from p2ptrain import _files

FOLDER = RESULTS / "unfinished"


class Unfinished:
    """A file of tensors and plain values. It is found again by the text of `key`."""

    def __init__(self, *key: object) -> None:
        self._path = FOLDER / hashlib.sha256(repr(key).encode()).hexdigest()[:16]

    def load(self) -> Any:
        """Return what was saved, or None."""
        return torch.load(self._path, weights_only=True) if self._path.exists() else None

    def save(self, value: object) -> None:
        torch.save(value, content := io.BytesIO())
        _files.make_folder(FOLDER)
        _files.write(self._path, content.getvalue())

    def remove(self) -> None:
        self._path.unlink(missing_ok=True)
