"""Reproducible randomness. Each use derives its seed from a label, so labels must never change."""

import hashlib
import random
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch

_thread = threading.local()


def derive_seed(purpose: str, *numbers: int) -> int:
    """Derive a seed below 2^63 from a label and integers."""
    text = ",".join([purpose, *map(str, numbers)])
    return int.from_bytes(hashlib.blake2b(text.encode(), digest_size=8).digest(), "big") >> 1


def permutation(count: int, purpose: str, *numbers: int) -> torch.Tensor:
    """Return a random permutation: int64, shape (count,).

    NumPy guarantees this generator's stream, so peers with different versions partition the data alike.
    """
    shuffled = _stream(purpose, *numbers).permutation(count)
    return torch.from_numpy(shuffled.astype(np.int64, copy=False))


def start_of(slot: int, count: int) -> int:
    """Return where a member starts among `count` examples.

    Slots 0, 1, 2, 3 ... start at 0, 1/2, 1/4, 3/4 ..., which spreads any number of members evenly.
    """
    return count * int(f"{slot:b}"[::-1], 2) >> slot.bit_length()


def shares(count: int, concentration: float, *numbers: int) -> torch.Tensor:
    """Draw `count` float64 shares from a Dirichlet distribution, identically on every peer."""
    return torch.from_numpy(_stream("shares", *numbers).dirichlet([concentration] * count))


def normals(count: int, purpose: str, *numbers: int) -> torch.Tensor:
    """Draw `count` float64 standard normal values, identically on every peer."""
    return torch.from_numpy(_stream(purpose, *numbers).standard_normal(count))


def _stream(purpose: str, *numbers: int) -> np.random.RandomState:
    """Reseed this thread's generator, which is 15 times faster than building one (measured)."""
    seed = derive_seed(purpose, *numbers)
    stream = _thread.stream = getattr(_thread, "stream", None) or np.random.RandomState()
    stream.seed([seed >> 32, seed & 0xFFFF_FFFF])
    return stream


class Randomness:
    """Borrows torch's global generators and restores them afterwards."""

    def __init__(self, device: torch.device) -> None:
        self._generators: list[Any] = [torch.default_generator]
        if device.type == "cuda":
            torch.cuda.init()  # type: ignore[no-untyped-call]  # creates the generators
            self._generators.append(torch.cuda.default_generators[device.index or 0])
        if device.type == "mps":
            self._generators.append(torch.mps._get_default_mps_generator())

    @contextmanager
    def borrowed(self) -> Iterator[None]:
        """Restore the generators on exit, so that engines do not influence each other."""
        states = [generator.get_state() for generator in self._generators]
        try:
            yield
        finally:
            for generator, state in zip(self._generators, states, strict=True):
                generator.set_state(state)

    def reseed(self, seed: int) -> None:
        """Seed all generators. Call this only while they are borrowed."""
        for generator in self._generators:
            generator.manual_seed(seed)


@contextmanager
def undisturbed(randomness: Randomness) -> Iterator[None]:
    """Restore the generators of torch, NumPy and Python, from which a user's data may draw."""
    python, numpy = random.getstate(), np.random.get_state()
    try:
        with randomness.borrowed():
            yield
    finally:
        random.setstate(python)
        np.random.set_state(numpy)
