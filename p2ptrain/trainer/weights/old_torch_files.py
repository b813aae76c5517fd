"""Repacks a checkpoint from before torch 1.6 as the zip archive that `weights_only` now insists on.

Many published weights are that old. Such a file has five pickles: a magic number, a version, facts about the
system, the saved object, and the keys of its storages. Each storage follows, after a count of 8 bytes.
Source: `_legacy_save` and `_save` in torch/serialization.py.

The pickles are only taken apart into opcodes here, and never loaded.
"""

import io
import pickletools
import zipfile
from typing import Any, NamedTuple

MAGIC = 0x1950A86A20F9469CFC6C

VALUE_BYTES = {
    "torch DoubleStorage": 8,
    "torch FloatStorage": 4,
    "torch HalfStorage": 2,
    "torch BFloat16Storage": 2,
    "torch LongStorage": 8,
    "torch IntStorage": 4,
    "torch ShortStorage": 2,
    "torch CharStorage": 1,
    "torch ByteStorage": 1,
    "torch BoolStorage": 1,
    "torch ComplexDoubleStorage": 16,
    "torch ComplexFloatStorage": 8,
}


class Opcode(NamedTuple):
    name: str
    value: Any
    position: int


def as_archive(content: bytes) -> io.BytesIO:
    """Return the same checkpoint in today's format. Raises ValueError or LookupError if it is damaged."""
    source = io.BytesIO(content)
    if MAGIC not in (one.value for one in _next_pickle(source)):
        raise ValueError("not a checkpoint")
    _next_pickle(source)
    _next_pickle(source)
    saved, value_bytes = _without_views(content, _next_pickle(source))
    keys = [one.value for one in _next_pickle(source) if isinstance(one.value, str)]

    packed = io.BytesIO()
    with zipfile.ZipFile(packed, "w") as archive:
        archive.writestr("archive/data.pkl", saved)
        archive.writestr("archive/version", "3")
        for key in keys:
            count = int.from_bytes(_read(source, 8), "little")
            archive.writestr(f"archive/data/{key}", _read(source, count * value_bytes[key]))
    packed.seek(0)
    return packed


def _read(source: io.BytesIO, size: int) -> bytes:
    data = source.read(size)
    if len(data) != size:
        raise ValueError("the file is cut short")
    return data


def _next_pickle(source: io.BytesIO) -> list[Opcode]:
    """Read one pickle. A reference to an earlier opcode gets that one's value."""
    found: list[Opcode] = []
    memo = {}
    for kind, value, position in pickletools.genops(source):
        if kind.name.endswith("PUT"):
            memo[value] = found[-1].value
        else:
            found.append(
                Opcode(kind.name, memo[value] if kind.name.endswith("GET") else value, position or 0)
            )
    return found


def _without_views(content: bytes, opcodes: list[Opcode]) -> tuple[bytes, dict[str, int]]:
    """Return the pickle with today's ids of storages, and the bytes of a value by each storage's key.

    An old id is ("storage", type, key, device, count, view). The view is None, and today it is left out.
    """
    pieces = []
    value_bytes = {}
    start = opcodes[0].position
    for at, opcode in enumerate(opcodes):
        if opcode.name != "BINPERSID" or opcodes[at - 2].name != "NONE":
            continue
        tag, kind, key, _, _, view = opcodes[at - 7 : at - 1]
        if tag.value == "storage":
            value_bytes[key.value] = VALUE_BYTES[kind.value]
            pieces.append(content[start : view.position])
            start = view.position + 1
    pieces.append(content[start : opcodes[-1].position + 1])
    return b"".join(pieces), value_bytes
