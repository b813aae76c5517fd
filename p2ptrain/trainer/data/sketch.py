"""Tells whether two computers have the same dataset, although their floats and decoders differ a little.

Each part of the examples, such as the pictures or the labels, is added up with fixed random weights. Two such
sums differ by about the length of the difference between the values. The founder signs its sums.
"""

import hashlib
import math
import os
import random
import time
import zlib
from collections.abc import Iterator, Mapping
from functools import cache
from numbers import Number
from typing import Any

import numpy as np
import torch
from torch import Tensor

from p2ptrain.protocol.experiment import PARTS_MAX, PROJECTIONS, Sketch, Sums
from p2ptrain.protocol.types import Seconds, clean
from p2ptrain.trainer.data.loader import Examples, tensors_of
from p2ptrain.trainer.seeds import Randomness, undisturbed

READ_S: Seconds = 1.0
READ_MIN = 32
"""Of examples that come one by one, the founder reads for this long. Tensors are read whole."""

WIDE = 64
WIDE_TOLERANCE, TOLERANCE, ROUNDING = 3e-2, 1e-4, 1e-5
"""Shares of the values' spread, and of their size. A part with over `WIDE` values an example may be a picture
from another decoder. Among the others, one wrong label in a million shows."""

_ROW = 1 << 14
_ROWS_AT_ONCE = 256
_LARGEST = 1e30


def sketch_of(examples: Examples, again: Examples) -> Sketch:
    """Sketch a dataset. `again` is the same, loaded a second time."""
    found = _sketch(examples, None)
    return Sketch(len(examples)) if difference(found, again) else found


def difference(signed: Sketch, examples: Examples) -> str:
    """Say how a dataset differs from the one that was sketched; empty if it does not."""
    if len(examples) != signed.examples:
        return f"it has {len(examples):,} examples instead of {signed.examples:,}"
    own = _sketch(examples, signed.read).parts if signed.read else {}
    for name, theirs in signed.parts.items():
        ours = own.get(name)
        if ours is None or ours.values != theirs.values:
            return f"part `{clean(name)}` of its examples has another size"
        if math.dist(ours.sums, theirs.sums) > theirs.tolerance * math.sqrt(PROJECTIONS):
            return f"part `{clean(name)}` of its examples has other values"
    return ""


def _sketch(examples: Examples, count: int | None) -> Sketch:
    """Read so many examples, or else as many as there is time for."""
    parts: dict[str, _Part] = {}

    def add(name: str, values: Tensor, examples: int) -> None:
        if name in parts or len(parts) < PARTS_MAX:
            parts.setdefault(name, _Part()).add(values, examples)

    if isinstance(labels := getattr(examples, "labels", None), Tensor):
        add("labels", labels, len(labels))
    if (tensors := tensors_of(examples)) is not None:
        read = len(examples)
        for at, tensor in enumerate(tensors):
            add(str(at), tensor, read)
    else:
        read, ends = 0, time.monotonic() + READ_S
        with undisturbed(Randomness(torch.device("cpu"))):
            for index in _spread(len(examples)):
                if read == count or (count is None and read >= READ_MIN and time.monotonic() > ends):
                    break
                read += 1
                torch.default_generator.manual_seed(index)  # for its augmentation
                np.random.seed(index % 2**32)
                random.seed(index)
                for name, values in _parts_of(examples[index]):
                    add(name, values, 1)
    return Sketch(len(examples), read, {name: part.sums() for name, part in parts.items()})


def _spread(count: int) -> Iterator[int]:
    """Yield all indices, in an order whose every beginning covers the whole range."""
    stride = next(one for one in range(int(0.618 * count) + 1, 2 * count + 1) if math.gcd(one, count) == 1)
    return (at * stride % count for at in range(count))


def _parts_of(example: Any) -> Iterator[tuple[str, Tensor]]:
    named = example.items() if isinstance(example, Mapping) else None
    for name, part in named or enumerate(example if isinstance(example, tuple | list) else [example]):
        if found := list(_values_of(part)):
            yield str(name)[:40], torch.cat(found)


def _values_of(part: Any) -> Iterator[Tensor]:
    if isinstance(part, Mapping | tuple | list):
        items = list(part.values() if isinstance(part, Mapping) else part)
        if all(type(one) in (int, float) for one in items):
            yield torch.tensor(items, dtype=torch.float64)
        else:
            yield from (values for one in items for values in _values_of(one))
    elif isinstance(part, str | bytes):
        if not os.path.isfile(part):  # each computer has its files in another place
            data = part.encode(errors="replace") if isinstance(part, str) else part
            yield torch.tensor([zlib.crc32(data)], dtype=torch.float64)
    elif isinstance(part, Tensor):
        yield _real(part).double()
    elif isinstance(part, Number) or hasattr(part, "__array_interface__"):  # arrays and Pillow's pictures
        array = np.asarray(part).reshape(-1)
        yield torch.from_numpy(array.astype(np.float64)) if array.dtype.kind in "biuf" else torch.zeros(0)


def _real(tensor: Tensor) -> Tensor:
    dense = (
        tensor.detach() if tensor.layout == torch.strided else tensor.detach().to_sparse().coalesce().values()
    )
    return (torch.view_as_real(dense.resolve_conj()) if dense.is_complex() else dense).reshape(-1).cpu()


@cache
def _weights() -> Tensor:
    """Return numbers with a mean of 0 and a variance of 1, which are the same everywhere."""
    data = bytearray(hashlib.shake_256(b"p2ptrain sketch").digest(_ROW * PROJECTIONS))
    levels = torch.frombuffer(data, dtype=torch.uint8).double().view(_ROW, PROJECTIONS)
    return (levels - 127.5) / 73.9


class _Part:
    """Takes the values in rows. A value's weight is the product of its column's and its row's."""

    def __init__(self) -> None:
        self._sums = torch.zeros(PROJECTIONS, dtype=torch.float64)
        self._values = self._rows = self._examples = 0
        self._total = self._squares = 0.0

    def add(self, values: Tensor, examples: int) -> None:
        self._examples += examples
        for chunk in torch.split(_real(values), _ROW * _ROWS_AT_ONCE):
            chunk = chunk.double().nan_to_num().clamp(-_LARGEST, _LARGEST)
            self._values += len(chunk)
            self._total += float(chunk.sum())
            self._squares += float(chunk @ chunk)
            width = max(1, min(len(chunk), _ROW))
            rows = torch.nn.functional.pad(chunk, (0, -len(chunk) % width)).view(-1, width)
            # Going backwards keeps a row's weights apart from the first columns'.
            places = -1 - torch.arange(self._rows, self._rows + len(rows)) % _ROW
            self._sums += (rows @ _weights()[:width] * _weights()[places]).sum(0)
            self._rows += len(rows)

    def sums(self) -> Sums:
        spread = math.sqrt(max(0.0, self._squares - self._total**2 / max(1, self._values)))
        share = WIDE_TOLERANCE if self._values > WIDE * self._examples else TOLERANCE
        tolerance = share * spread + ROUNDING * math.sqrt(self._squares)
        return Sums(self._values, tuple(self._sums.tolist()), tolerance)
