"""Keeps what an interrupted experiment has done, so that the same command goes on from there."""

import hashlib
import json
from typing import Any

import safetensors
import safetensors.torch
from torch import Tensor

from lab.results import RESULTS
from p2ptrain.system import durable

FOLDER = RESULTS / "unfinished"


class Unfinished:
    """A file of named values, each a tensor or fit for JSON. It is found again by the text of `key`."""

    def __init__(self, *key: object) -> None:
        self._path = FOLDER / hashlib.sha256(repr(key).encode()).hexdigest()[:16]

    def load(self) -> dict[str, Any]:
        """Return what was saved, which is empty if nothing was."""
        if not self._path.exists():
            return {}
        with safetensors.safe_open(self._path, "pt") as file:
            plain = json.loads(file.metadata()["plain"])
        return plain | safetensors.torch.load_file(self._path)  # type: ignore[no-any-return]

    def save(self, values: dict[str, Any]) -> None:
        tensors = {name: value for name, value in values.items() if isinstance(value, Tensor)}
        plain = {name: value for name, value in values.items() if name not in tensors}
        durable.make_folder(FOLDER)
        durable.write(self._path, safetensors.torch.save(tensors, {"plain": json.dumps(plain)}))

    def remove(self) -> None:
        self._path.unlink(missing_ok=True)
