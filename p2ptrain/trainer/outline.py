"""What a run of an own task keeps of its model, so that it can be exported without the task's code.

The file holds the extras with which the run began, and the names of all tensors in its metadata.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec
import safetensors
import torch
from msgspec import Struct
from safetensors.torch import save
from torch import Tensor, nn

from p2ptrain.system import durable
from p2ptrain.trainer.export_files import STATE_DICT, named_state, stored_names
from p2ptrain.trainer.weights import extras, plain
from p2ptrain.trainer.weights.extras import Extras
from p2ptrain.trainer.weights.plain import Plain
from p2ptrain.trainer.weights.tensor_file import TensorFile
from p2ptrain.trainer.weights.vector import Vector, VectorSpec

FILE = "outline.safetensors"


class Outline(Struct, frozen=True):
    """names: maps each name in the `state_dict` to that in the vector or the extras."""

    task: str
    fingerprint: str
    spec: VectorSpec
    names: dict[str, str]
    extras_bytes: int


def write(folder: Path, task: str, net: nn.Module, vector: Vector, fingerprint: str) -> None:
    """Call it before a checkpoint is loaded. Raises OSError."""
    names = stored_names(net, net.state_dict(keep_vars=True))
    text = msgspec.json.encode(Outline(task, fingerprint, vector.spec, names, vector.extras.bytes_max))
    data = save(vector.extras.first, {"outline": text.decode()})
    if not (folder / FILE).exists() or (folder / FILE).read_bytes() != data:
        durable.write(folder / FILE, data)


def read(folder: Path) -> StoredNet | None:
    """Return None if the file is missing or damaged."""
    try:
        file = TensorFile(folder / FILE)
        return StoredNet(msgspec.json.decode(file.metadata["outline"], type=Outline), dict(file))
    except OSError, KeyError, ValueError, safetensors.SafetensorError:
        return None


class _StoredExtras(Extras):
    def __init__(self, first: Plain, bytes_max: int) -> None:
        self.first, self.bytes_max, self._changed = first, bytes_max, Plain()

    def changed(self) -> Plain:
        return self._changed

    def load(self, changed: Mapping[str, Tensor]) -> None:
        self._changed = dict(changed)

    def check(self, changed: Plain) -> None:
        plain.unpacked(changed)


class _StoredVector(Vector):
    def __init__(self, outline: Outline, first: Plain) -> None:
        self.spec, self.flat = outline.spec, torch.zeros(outline.spec.count)
        self.extras = _StoredExtras(first, outline.extras_bytes)
        self._parameters, self._buffers, self._others, self._mirrors = [], [], [], []


class StoredNet(nn.Module):
    """Has the `state_dict` of a model, and cannot run."""

    def __init__(self, outline: Outline, first: Plain) -> None:
        super().__init__()
        self.outline, self.vector = outline, _StoredVector(outline, first)

    def state_dict(self, *_: Any, **__: Any) -> dict[str, Any]:  # type: ignore[override]
        vector = self.vector
        tensors = {entry.name: view for entry, view in vector.views(vector.flat)}
        tensors |= plain.unpacked(extras.kept(vector.extras.first)) | plain.unpacked(vector.extras.changed())
        return named_state(self.outline.names, tensors, STATE_DICT)

    @property
    def lacking(self) -> list[str]:
        """The names of the frozen tensors that were too large to keep."""
        first, here = self.vector.extras.first, plain.by_name(self.vector.extras.changed())
        return [name for name in plain.by_name(first) if name + extras.CHECKSUM in first and name not in here]

    def take_frozen(self, net: nn.Module) -> None:
        """Take those from another model, where it has the same values."""
        first, state = self.vector.extras.first, net.state_dict()
        for name in (one for one in self.lacking if one in state):
            parts, key = plain.packed(name, state[name]), name + extras.CHECKSUM
            if plain.are_equal(extras.checksum(name, parts), {key: first[key]}):
                del first[key]
                first |= parts
