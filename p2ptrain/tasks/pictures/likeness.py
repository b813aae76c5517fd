"""Tiny grey versions of pictures, by which the shots of a burst and edited copies are recognised."""

import hashlib
import os
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec
import numpy as np

from p2ptrain.data.loaders import files, images
from p2ptrain.data.sources.dividing import Likeness
from p2ptrain.data.sources.splits import Numbers
from p2ptrain.system import caches
from p2ptrain.trainer.activity import doing

SIDE = 12
STORED_MAX = 1024
THREADS, BLOCK = 4, 512

FLAT = 2.0 * SIDE
"""Added to a thumbnail's norm, so that the noise of an empty picture is not blown up."""

COPY_DISTANCE, COPY_RATIO, CROWD = 0.5, 0.4, 10
"""A copy is within the first figure of its original, and within the second times the distance to the tenth
nearest picture. Unrelated photos are about 1.3 apart, and a saved or resized one is under 0.1 from itself."""


class Thumbnails:
    """Those of some files, each made when it is first asked for. `keys` name them in the cache."""

    def __init__(self, root: Path, pictures: Sequence[Path], keys: Numbers) -> None:
        self._pictures, self._keys = pictures, keys.tolist()
        self._file = (
            files.cache() / "pictures" / f"{hashlib.sha256(os.fsencode(root)).hexdigest()[:24]}.thumbs"
        )
        self._made: dict[int, bytes] = {}
        with suppress(msgspec.DecodeError):
            cached = msgspec.msgpack.decode(caches.load(self._file) or b"", type=dict[int, bytes])
            self._made = {key: cached[key] for key in self._keys if len(cached.get(key, b"")) == SIDE * SIDE}
        self._stored = len(self._made)

    @property
    def likeness(self) -> Likeness:
        return Likeness(self.of, originals, STORED_MAX)

    def of(self, some: Any) -> Any:
        """Return uint8 of shape (pictures, `SIDE` squared). One that cannot be read is black."""
        lacking = [at for at in some if self._keys[at] not in self._made]
        if len(lacking) <= THREADS:
            self._made |= {self._keys[at]: self._make(at) for at in lacking}
        else:
            with (
                doing("comparing the pictures", len(lacking)) as activity,
                ThreadPoolExecutor(THREADS) as pool,
            ):
                for activity.done, made in enumerate(pool.map(self._make, lacking)):
                    self._made[self._keys[lacking[int(activity.done)]]] = made
        joined = b"".join(self._made[self._keys[at]] for at in some)
        return np.frombuffer(joined, np.uint8).reshape(-1, SIDE * SIDE)

    def _make(self, at: int) -> bytes:
        try:
            return images.thumbnail(self._pictures[at], SIDE)
        except OSError, ValueError:  # training names it
            return bytes(SIDE * SIDE)

    def save(self) -> None:
        """A full disk only costs time."""
        if len(self._made) > self._stored:
            with suppress(OSError):
                caches.store(self._file, msgspec.msgpack.encode(self._made))


def points(thumbnails: Any) -> Any:
    """Return vectors of about length 1, which brightness and contrast do not change."""
    centred = thumbnails - thumbnails.mean(1, keepdims=True)
    return centred / (np.linalg.norm(centred, axis=1, keepdims=True) + FLAT)


def distances(some: Any, others: Any) -> Iterator[Any]:
    """Yield those from each of `some` points to all `others`, for a block of them at a time."""
    lengths = np.square(others).sum(1)
    for block in np.split(some, range(BLOCK, len(some), BLOCK)):
        yield np.sqrt((np.square(block).sum(1)[:, None] + lengths - 2 * block @ others.T).clip(0))


def originals(old: Any, _splits: Numbers, new: Any) -> tuple[Numbers, Any]:
    """See `Likeness`. A copy may be turned or mirrored."""
    before, squares = points(old).astype(np.float32), points(new).astype(np.float32).reshape(-1, SIDE, SIDE)
    views = [np.rot90(one, turns, (1, 2)) for one in (squares, squares[:, :, ::-1]) for turns in range(4)]
    crowd = min(CROWD, len(old) - 1)
    found, gaps = list[Any](), list[Any]()
    for blocks in zip(*(distances(one.reshape(len(new), -1), before) for one in views), strict=True):
        block = np.minimum.reduce(blocks)
        limit = np.minimum(COPY_DISTANCE, COPY_RATIO * np.partition(block, crowd, 1)[:, crowd])
        gaps.append(block.min(1))
        found.append(np.where(gaps[-1] < limit, block.argmin(1), -1))
    return np.concatenate(found), np.concatenate(gaps)
