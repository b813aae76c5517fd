"""Tiny grey versions of pictures, by which the shots of a burst and edited copies are recognised."""

from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec
import numpy as np

from p2ptrain.data.loaders import images
from p2ptrain.data.sources.dividing import Likeness
from p2ptrain.data.sources.splits import Numbers
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.system import caches
from p2ptrain.tasks.pictures.cells import Cells, asking, blocks
from p2ptrain.tasks.pictures.headers import cache_file
from p2ptrain.tasks.pictures.squares import Square
from p2ptrain.trainer.activity import doing

SIDE = 12
STORED_MAX = 1024
THREADS, PARTS, BLOCK, VIEWS = 4, 100, 8192, 8

COMPARISONS = 9000
"""The search makes about so many for each picture. With up to 1,000 old or new ones, it misses no pair."""

HALVED = np.kron(*[np.eye(SIDE // 2, dtype=np.float32).repeat(2, 0)] * 2) / 2
"""Turns a point into that of a thumbnail with half the side."""

ROUNDING = 1e-6
"""That of a squared distance."""

FLAT = 2.0 * SIDE
"""Added to a thumbnail's norm, so that the noise of an empty picture is not blown up."""

COPY_DISTANCE, COPY_RATIO, CROWD = 0.5, 0.4, 10
"""A copy is within the first figure of its original, and within the second times the distance to the tenth
nearest picture. Unrelated photos are about 1.3 apart, and a saved or resized one is under 0.1 from itself."""


class Thumbnails:
    """Those of some files, each made when it is first asked for. `keys` name them in the cache.

    `square` is how the pictures are about to be read, if that is known.
    """

    def __init__(
        self, root: Path, pictures: Sequence[Path], keys: Numbers, square: Square | None = None
    ) -> None:
        self._square = square
        self._pictures, self._keys = pictures, keys.tolist()
        self._file = cache_file(root, ".thumbs")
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
            self._make_all(lacking)
        else:
            parts = np.array_split(lacking, min(len(lacking), PARTS))  # a job for each would cost as much
            with doing("comparing the pictures", len(parts)) as activity, ThreadPoolExecutor(THREADS) as pool:
                for activity.done, _ in enumerate(pool.map(self._make_all, parts)):
                    pass
        joined = b"".join(self._made[self._keys[at]] for at in some)
        return np.frombuffer(joined, np.uint8).reshape(-1, SIDE * SIDE)

    def _make_all(self, some: Any) -> None:
        for at in some:
            self._made[self._keys[at]] = self._make(self._pictures[at])

    def _make(self, file: Path) -> bytes:
        try:
            if self._square and self._square.is_slow(file):
                return self._square.thumbnail(file, SIDE)
            return images.thumbnail(file, SIDE)
        except OSError, ValueError, ConfigError:  # training names it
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


def _views(some: Any) -> Any:
    """Return points turned and mirrored, with shape (points, `VIEWS`, `SIDE` squared)."""
    places = np.arange(SIDE * SIDE).reshape(SIDE, SIDE)
    orders = [np.rot90(one, turns).ravel() for one in (places, places[:, ::-1]) for turns in range(4)]
    return some.take(orders, 1)


def _aligned(thumbnails: Any) -> Any:
    """Return points that are all turned so that they brighten the same way. Cells of these are tighter."""
    rows, columns = np.divmod(np.arange(SIDE * SIDE, dtype=np.float32), SIDE)
    slope, aligned = 2.4 * rows + columns, np.empty(thumbnails.shape, np.float32)
    for some in blocks(np.arange(len(thumbnails)), VIEWS * SIDE * SIDE):
        views = _views(points(thumbnails[some]).astype(np.float32))
        aligned[some] = views[np.arange(len(some)), (views @ slope).argmax(1)]
    return aligned


def originals(old: Any, _splits: Numbers, new: Any) -> tuple[Numbers, Any]:
    """See `Likeness`. A copy may be turned or mirrored."""
    cells, crowd = Cells(_aligned(old), HALVED), min(CROWD, len(old) - 1)
    comparisons = COMPARISONS * max(len(old), len(new)) // len(new)
    found = [
        _originals_of(asking(_views(points(some).astype(np.float32))), cells, comparisons, crowd)
        for some in np.array_split(new, -(-len(new) // BLOCK))
    ]
    numbers, gaps = map(np.concatenate, zip(*found, strict=True))
    return numbers, gaps


def _originals_of(views: Any, cells: Cells, comparisons: int, crowd: int) -> tuple[Numbers, Any]:
    probes = cells.probes(views, comparisons)
    least, nearest = np.full(VIEWS * len(views), np.inf, np.float32), np.zeros(VIEWS * len(views), np.int64)
    for rows, members, squares in cells.compared(views, probes):
        places = squares.argmin(1)
        found = squares[np.arange(len(rows)), places]
        is_nearer = found < least[rows]
        least[rows[is_nearer]], nearest[rows[is_nearer]] = found[is_nearer], members[places[is_nearer]]
    best = VIEWS * np.arange(len(views)) + least.reshape(-1, VIEWS).argmin(1)
    gaps = np.sqrt(least[best].clip(0))
    is_copy = _stand_out(views, cells, probes, gaps, crowd)
    return np.where(is_copy, nearest[best], -1), gaps


def _stand_out(views: Any, cells: Cells, probes: list[Numbers], gaps: Any, crowd: int) -> Any:
    """Mark the pictures whose nearest is near enough, and which have no more than `crowd` nearly as near."""
    is_open = np.repeat(gaps < COPY_DISTANCE, VIEWS)
    limits, counts = np.square(gaps / COPY_RATIO) + ROUNDING, np.zeros(len(is_open), np.int64)
    pairs = [np.empty(0, np.int64)]
    for rows, members, squares in cells.compared(views, probes, is_open):
        is_near = squares <= limits[rows // VIEWS, None]
        counts[rows] += is_near.sum(1, np.int32)
        is_open.reshape(-1, VIEWS)[rows[counts[rows] > crowd] // VIEWS] = False
        kept = is_open[rows]
        ones, others = np.divmod(np.flatnonzero(is_near[kept]), len(members))
        pairs.append(members[others] * len(views) + rows[kept][ones] // VIEWS)
    near = np.unique(np.concatenate(pairs)) % len(views)  # a picture may be near in several views
    return is_open[::VIEWS] & (np.bincount(near, minlength=len(views)) <= crowd)
