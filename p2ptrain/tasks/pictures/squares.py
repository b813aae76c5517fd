"""Decodes a picture to the square that is read. A large photo is decoded once for that and its thumbnail."""

from pathlib import Path
from typing import NamedTuple

from PIL import Image, ImageOps

from p2ptrain.data.loaders import files, images
from p2ptrain.protocol.limits import MIB
from p2ptrain.tasks.pictures.cutting import Cut

KEPT_PIXELS_MAX = 32 * MIB
"""Of the squares that wait to be read. Each pixel takes four bytes."""


class Square(NamedTuple):
    """Without a `cut`, it is the central one."""

    side: int
    cut: Cut | None = None

    def is_slow(self, file: Path) -> bool:
        """A file that is smaller than the square's pixels is quick to decode."""
        return file.stat().st_size > 3 * self.side**2

    def load(self, file: Path) -> Image.Image:
        """Raises ConfigError."""
        with files.reading(file):
            kept = _kept.pop(self._key(file), None) if _kept else None
        return kept or self._of(images.load_picture(file, self.side))

    def thumbnail(self, file: Path, side: int) -> bytes:
        """Return `images.thumbnail`, and keep the square for `load`. Raises OSError or ConfigError."""
        key, picture = self._key(file), images.load_picture(file, self.side)
        if len(_kept) * self.side**2 < KEPT_PIXELS_MAX:
            _kept[key] = self._of(picture)
        return images.squeezed(picture, side)

    def _of(self, picture: Image.Image) -> Image.Image:
        return self.cut.square(picture, self.side) if self.cut else ImageOps.fit(picture, (self.side,) * 2)

    def _key(self, file: Path) -> tuple[object, ...]:
        stat = file.stat()
        return file, stat.st_size, stat.st_mtime_ns, self


_kept: dict[tuple[object, ...], Image.Image] = {}
