"""Reads and rewrites checkpoints as releases up to 0.7.0 wrote them.

`trainer/weights/checkpoint.py` needs torch, which a server lacks and a daemon must not load.
"""

import base64
import hashlib
import json
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec

from p2ptrain.protocol.limits import MIB
from p2ptrain.system import durable

UNREADABLE = (ValueError, LookupError, TypeError, AttributeError, FileNotFoundError)
"""What reading a damaged file raises, or one that a daemon has just moved."""

CHUNK_BYTES = 8 * MIB
HEADER_BYTES_MAX = 100 * MIB

TORCH_NAMES = {
    "F64": "float64",
    "F32": "float32",
    "F16": "float16",
    "BF16": "bfloat16",
    "C64": "complex64",
    "I64": "int64",
    "I32": "int32",
    "I16": "int16",
    "I8": "int8",
    "U8": "uint8",
    "BOOL": "bool",
}

SCORES = b"\xc1scores"
STEPS = b"\xc1steps"
STOPPING = b"\xc1stopping"
"""A checkpoint's memory has these layers around the strategy's: each is a mark, a state and the rest."""


class Tensors:
    """A safetensors file. `entries` has each tensor's `dtype`, `shape` and `data_offsets`."""

    def __init__(self, path: Path) -> None:
        self.path = path
        with path.open("rb") as file:
            length = min(int.from_bytes(file.read(8), "little"), HEADER_BYTES_MAX)
            self.entries: dict[str, Any] = json.loads(file.read(length))
        self.metadata: dict[str, str] = self.entries.pop("__metadata__")
        self._start = 8 + length

    def chunks(self, name: str) -> Iterator[bytes]:
        begin, end = self.entries[name]["data_offsets"]
        with self.path.open("rb") as file:
            file.seek(self._start + begin)
            for at in range(begin, end, CHUNK_BYTES):
                yield file.read(min(CHUNK_BYTES, end - at))

    def read(self, name: str) -> bytes:
        return b"".join(self.chunks(name))


class Checkpoint(Tensors):
    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self._facts = json.loads(self.metadata["facts"])
        self.step: int = self._facts["step"]
        self.memory = base64.b64decode(self._facts["memory"])

    def is_whole(self) -> bool:
        with suppress(*UNREADABLE):
            return self.metadata["sha256"] == _digest(self.metadata["facts"], self.entries, self.chunks)
        return False

    def rewrite(self, memory: bytes, tensors: dict[str, bytes]) -> None:
        """Replace the memory, and some tensors of bytes. Those go last, so the others stay aligned."""
        facts = json.dumps(self._facts | {"memory": base64.b64encode(memory).decode()})
        entries = {}
        end = 0
        for other in sorted(
            self.entries.keys() - tensors.keys(), key=lambda one: self.entries[one]["data_offsets"]
        ):
            first, last = self.entries[other]["data_offsets"]
            entries[other] = self.entries[other] | {"data_offsets": [end, end + last - first]}
            end += last - first
        for name, value in tensors.items():
            entries[name] = {"dtype": "U8", "shape": [len(value)], "data_offsets": [end, end + len(value)]}
            end += len(value)

        def chunks(one: str) -> Iterator[bytes]:
            return iter([tensors[one]]) if one in tensors else self.chunks(one)

        metadata = {"facts": facts, "sha256": _digest(facts, entries, chunks)}
        header = json.dumps({"__metadata__": metadata} | entries).encode()
        header += b" " * (-len(header) % 8)
        with durable.new_version(self.path) as new, new.open("wb") as file:
            file.write(len(header).to_bytes(8, "little") + header)
            for one in entries:
                file.writelines(chunks(one))


def _digest(facts: str, entries: dict[str, Any], chunks: Callable[[str], Iterator[bytes]]) -> str:
    digest = hashlib.sha256(facts.encode())
    for name, entry in sorted(entries.items()):
        digest.update(f"\0{name}\0torch.{TORCH_NAMES[entry['dtype']]}\0{tuple(entry['shape'])}\0".encode())
        for chunk in chunks(name):
            digest.update(chunk)
    return digest.hexdigest()


def newest_first(folder: Path) -> Iterator[Checkpoint]:
    """Yield the checkpoints from which a trainer may resume."""
    waiting = folder.glob("checkpoint.newer.*.safetensors")
    paths = sorted(waiting, key=lambda one: (len(one.name), one.name), reverse=True)
    for path in (*paths, folder / "checkpoint.safetensors", folder / "checkpoint.previous.safetensors"):
        try:
            checkpoint = Checkpoint(path)
        except UNREADABLE:
            continue
        yield checkpoint


def unwrap(memory: bytes) -> tuple[dict[bytes, Any], bytes]:
    """Return the states of a memory's layers by their marks, and the strategy's memory."""
    layers = {}
    for mark in (SCORES, STEPS, STOPPING):
        if memory.startswith(mark):
            layers[mark], memory = msgspec.msgpack.decode(memory[len(mark) :])
    return layers, memory


def wrap(layers: dict[bytes, Any], memory: bytes) -> bytes:
    for mark, state in reversed(layers.items()):
        memory = mark + msgspec.msgpack.encode((state, memory))
    return memory
