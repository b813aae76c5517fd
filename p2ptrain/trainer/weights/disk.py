"""Tensors in temporary files, for weights that should not take memory.

A page of such a tensor takes memory from its first use until `release`, so work on one goes through `chunks`.
Windows cannot be told to release pages, but takes them back by itself when memory is short.
"""

import mmap
import os
from collections.abc import Callable, Iterator
from contextlib import suppress
from tempfile import TemporaryFile
from threading import Lock
from typing import IO
from weakref import WeakSet

import torch
from torch import Tensor

from p2ptrain.protocol.errors import WeightsError

CHUNK = 1 << 20
"""Values that are worked on at a time."""

ALIGNMENT = 64

_mapped: WeakSet[mmap.mmap] = WeakSet()
_lock = Lock()


def zeros(folder: str, count: int, dtype: torch.dtype = torch.float32) -> Tensor:
    """Return a vector whose file vanishes with it. Raises WeightsError if the disk is full."""

    def allocate(file: IO[bytes]) -> None:
        file.truncate(count * dtype.itemsize)
        if hasattr(os, "posix_fallocate"):  # or a full disk would kill the process later
            os.posix_fallocate(file.fileno(), 0, count * dtype.itemsize)

    return _in_file(folder, allocate, dtype)


def clone(folder: str, vector: Tensor) -> Tensor:
    """Like `zeros`, with a vector's values. Writing them saves a fault for every page."""
    parts = (part.cpu().numpy().data for (part,) in chunks(vector))
    return _in_file(folder, lambda file: file.writelines(parts), vector.dtype)


def _in_file(folder: str, fill: Callable[[IO[bytes]], None], dtype: torch.dtype) -> Tensor:
    try:
        with TemporaryFile(dir=folder or None) as file:
            fill(file)
            file.flush()
            mapped = mmap.mmap(file.fileno(), 0)
    except OSError as error:
        raise WeightsError(f"the weights could not be written: {error}", "free some disk space") from error
    track(mapped)
    return torch.frombuffer(mapped, dtype=dtype)


class Arena:
    """Puts many tensors into few files, because each stays open."""

    def __init__(self, folder: str) -> None:
        self._folder, self._used = folder, 0
        self._free = torch.empty(0, dtype=torch.uint8, device="cpu")

    def copy_of(self, tensor: Tensor) -> Tensor:
        size_bytes = tensor.nbytes + -tensor.nbytes % ALIGNMENT
        if size_bytes > len(self._free):
            self._free = zeros(self._folder, max(size_bytes, self._used // 4), torch.uint8)
        place, self._free = self._free[: tensor.nbytes], self._free[size_bytes:]
        self._used += size_bytes
        return copy(place.view(tensor.dtype).view(tensor.shape), tensor)


def track(buffer: object) -> None:
    """Include a buffer in `release` if it is a mapped file."""
    if isinstance(buffer, mmap.mmap) and hasattr(buffer, "madvise"):
        with _lock:
            _mapped.add(buffer)


def release() -> None:
    """Give back the memory of all mapped files. Their values stay."""
    with _lock:
        for mapped in _mapped:
            with suppress(ValueError):  # it has been closed
                mapped.madvise(mmap.MADV_DONTNEED)


def chunks(*tensors: Tensor, size: int = CHUNK) -> Iterator[tuple[Tensor, ...]]:
    """Yield matching flat parts of tensors of one size, wherever they are."""
    for parts in zip(*(torch.split(one.detach().reshape(-1), size) for one in tensors), strict=True):
        yield parts
        release()


def copy(target: Tensor, source: Tensor) -> Tensor:
    """Fill a contiguous tensor, and return it."""
    for ours, theirs in chunks(target, source):
        ours.copy_(theirs)
    return target
