"""Reads a member's pictures as squares of pixels, and does without those that cannot be read now."""

import hashlib
import os
import time
from contextlib import suppress
from pathlib import Path

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import Dataset

from p2ptrain.data.loaders import files, images
from p2ptrain.data.shards import tensors
from p2ptrain.data.sources.reading_report import notify
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.tasks.pictures.cutting import Cut
from p2ptrain.tasks.pictures.squares import Square
from p2ptrain.trainer import activity

AWAY_S, POLL_S = 10.0, 0.2
"""Training waits this long for a picture that has gone, as it does during a sync or on a network disk."""


def load_square(file: Path, side: int, cut: Cut | None = None) -> Tensor:
    """Crop and resize an image to uint8 of shape (3, side, side). Raises ConfigError."""
    return tensors.to_pixels(Square(side, cut).load(file))


class ImageFolder(Dataset[tuple[Tensor, Tensor]]):
    """Labelled square images of `side` pixels, decoded on first use and then cached, if it `caches`."""

    groups: list[int] | None = None
    caveats: tuple[str, ...] = ()
    keys: list[int]
    """Of each picture, if they are to be summarised; see `headers.Header`."""

    def __init__(
        self, examples: list[tuple[Path, int]], side: int, cut: Cut | None = None, *, caches: bool = True
    ) -> None:
        self._caches = caches
        self._cut = cut
        self._files, self._side = [file for file, _ in examples], side
        self.labels = torch.tensor([label for _, label in examples])
        self._cache = files.cache() / "pictures"
        self._failed: dict[int, str] = {}
        self._gone: set[int] = set()

    def __len__(self) -> int:
        return len(self._files)

    def __getitem__(self, index: int) -> tuple[Tensor, Tensor]:
        """Return an example. The next image stands in for one that cannot be read now."""
        first = range(len(self))[index]
        for at in (one % len(self) for one in range(first, first + len(self))):
            if (at == first or at not in self._failed) and (pixels := self.read(at)) is not None:
                return pixels, self.labels[at]
        raise ConfigError(f"none of the images can be read, for example {self._files[index]}")

    def stamp(self) -> str:
        """Return a digest of the files' classes, sizes and times."""
        whole = hashlib.sha256()
        for file, label in zip(self._files, self.labels.tolist(), strict=True):
            with suppress(OSError):
                stat = file.stat()
                whole.update(f"{label} {stat.st_size} {stat.st_mtime_ns},".encode())
        return whole.hexdigest()

    def read(self, at: int) -> Tensor | None:
        """Return an image, or None with a warning if it cannot be read now."""
        file, deadline, pixels, before = self._files[at], time.monotonic() + AWAY_S, None, len(self._failed)
        while not (self._gone or os.path.exists(file)) and time.monotonic() < deadline:
            time.sleep(POLL_S)
        try:
            pixels = self._pixels(at)
            self._failed.pop(at, None)
            self._gone.discard(at)
        except ConfigError as error:
            if not self._failed:
                notify(f"left out while it cannot be read: {error.message}")
            self._failed[at] = error.message
            self._gone |= set() if os.path.exists(file) else {at}
        if len(self._failed) != before:
            counted = f"left out {len(self._failed):,} of {len(self):,} pictures until they can be read"
            activity.warnings[id(self)] = next((f"{counted}: {one}" for one in self._failed.values()), "")
        return pixels

    def cache_file(self, at: int, *depends_on: object) -> Path:
        """Return the place for something that is made of an image as it is now. Raises OSError."""
        file, shape = self._files[at], (3, self._side, self._side)
        stat, rules = file.stat(), (*(self._cut or ()), *depends_on)
        return (
            self._cache / f"{images.cache_key(str(file), stat.st_size, stat.st_mtime_ns, shape, *rules)}.npy"
        )

    def _pixels(self, at: int) -> Tensor:
        file, shape = self._files[at], (3, self._side, self._side)
        with files.reading(file):
            cache_file = self.cache_file(at) if Square(self._side).is_slow(file) else None
        if cache_file is None:
            return load_square(file, self._side, self._cut)
        if (cached := images.load_cached(cache_file, shape)) is not None:
            return torch.from_numpy(np.array(cached))
        pixels = load_square(file, self._side, self._cut)
        with suppress(OSError):
            self._cache.mkdir(parents=True, exist_ok=True)
            if self._caches and images.fits_on_disk(self._cache, (10**4, *shape)):
                images.write_cached(cache_file, shape, [pixels.numpy()])
        return pixels
