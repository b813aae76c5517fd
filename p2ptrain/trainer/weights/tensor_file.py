"""Reads and writes a safetensors file one tensor at a time, so that it is never in memory as a whole.

The format is a length (u64, little-endian), a JSON header with each tensor's type, shape and place, and the
values without gaps.
"""

import json
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, BinaryIO

import safetensors
import torch
from torch import Tensor

from p2ptrain.protocol.errors import WeightsError
from p2ptrain.protocol.limits import MIB
from p2ptrain.trainer.weights import disk
from p2ptrain.trainer.weights.plain import NAMES
from p2ptrain.trainer.weights.vector import raw_bytes

CHUNK_BYTES = 8 * MIB

DTYPES = {name: dtype for dtype, name in NAMES.items()}


class TensorFile(Mapping[str, Tensor]):
    """Every look-up reads a new tensor. Raises OSError, or SafetensorError if the header is invalid."""

    def __init__(self, path: Path) -> None:
        with safetensors.safe_open(path, framework="pt"):  # which checks the header against the size
            pass
        with path.open("rb") as file:
            length = int.from_bytes(file.read(8), "little")
            self._header: dict[str, Any] = json.loads(file.read(length))
        self.metadata: dict[str, str] = self._header.pop("__metadata__", None) or {}
        self._path, self._start = path, 8 + length

    def __len__(self) -> int:
        return len(self._header)

    def __iter__(self) -> Iterator[str]:
        return iter(self._header)

    def __getitem__(self, name: str) -> Tensor:
        dtype, shape = self.kind(name)
        return self.read_into(name, torch.empty(shape, dtype=dtype, device="cpu"))

    def read_into(self, name: str, tensor: Tensor) -> Tensor:
        """Fill a contiguous tensor of the right kind on the CPU, and return it."""
        with self._path.open("rb") as file:
            file.seek(self._start + self._header[name]["data_offsets"][0])
            for (part,) in disk.chunks(tensor):
                file.readinto(raw_bytes(part))
        return tensor

    def kind(self, name: str) -> tuple[torch.dtype, tuple[int, ...]]:
        return DTYPES[self._header[name]["dtype"]], tuple(self._header[name]["shape"])

    def chunks(self, name: str) -> Iterator[bytes]:
        begin, end = self._header[name]["data_offsets"]
        with self._path.open("rb") as file:
            file.seek(self._start + begin)
            for at in range(begin, end, CHUNK_BYTES):
                yield file.read(min(CHUNK_BYTES, end - at))


class TensorWriter:
    """Writes tensors in any order. Raises WeightsError for a type that the format lacks."""

    def __init__(self, file: BinaryIO, tensors: Mapping[str, Tensor], metadata: dict[str, str]) -> None:
        self._file, self._entries, end = file, dict[str, object](), 0
        self._offsets: dict[str, int] = {}
        for name in sorted(
            tensors, key=lambda name: -tensors[name].element_size()
        ):  # so that all are aligned
            one, self._offsets[name] = tensors[name], end
            if one.dtype not in NAMES:
                raise WeightsError(f"`{name}` is {one.dtype}, which cannot be saved")
            places = end, end + one.nbytes
            self._entries[name] = {
                "dtype": NAMES[one.dtype],
                "shape": list(one.shape),
                "data_offsets": places,
            }
            end += one.nbytes
        self._start = self.write_header(metadata)

    def write_header(self, metadata: dict[str, str]) -> int:
        """Return its length, which must stay the same if it is written again."""
        text = json.dumps({"__metadata__": metadata, **self._entries}, separators=(",", ":")).encode()
        text += b" " * (-len(text) % 8)
        self._file.seek(0)
        return self._file.write(len(text).to_bytes(8, "little") + text)

    def write(self, name: str, tensor: Tensor) -> None:
        self._file.seek(self._start + self._offsets[name])
        for (part,) in disk.chunks(tensor):
            self._file.write(raw_bytes(part))
