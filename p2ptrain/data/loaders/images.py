"""Reads untrusted images, and caches decoded pixels on disk."""

import hashlib
import io
import shutil
import struct
import warnings
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from math import nan, prod
from pathlib import Path
from typing import IO

import numpy as np
import numpy.typing as npt
from PIL import ExifTags, Image, UnidentifiedImageError

from p2ptrain.data.loaders import files, phones
from p2ptrain.data.loaders.download import SPARE_BYTES
from p2ptrain.data.loaders.files import UnusableFileError
from p2ptrain.data.sources import limits
from p2ptrain.system import caches

Bytes = npt.NDArray[np.uint8]

FORMATS = ("JPEG", "PNG", "WEBP", "BMP", "GIF", "TIFF")
SUFFIXES = (".jpg", ".jpeg", ".jfif", ".png", ".webp", ".bmp", ".gif", ".tif", ".tiff", *phones.SUFFIXES)
FILE_BYTES_MAX = 64 * 1024 * 1024
RESIZE_HINT = "make the image smaller"
EXIF_TRANSPOSES = {
    2: Image.Transpose.FLIP_LEFT_RIGHT,
    3: Image.Transpose.ROTATE_180,
    4: Image.Transpose.FLIP_TOP_BOTTOM,
    5: Image.Transpose.TRANSPOSE,
    6: Image.Transpose.ROTATE_270,
    7: Image.Transpose.TRANSVERSE,
    8: Image.Transpose.ROTATE_90,
}
SIDEWAYS = (5, 6, 7, 8)
"""The EXIF orientations that swap width and height."""

MODES = {1: "L", 3: "RGB"}

PILLOW_ERRORS = (
    OSError,
    SyntaxError,
    ValueError,
    ArithmeticError,
    LookupError,
    TypeError,
    AttributeError,
    EOFError,
    MemoryError,
    RuntimeError,
    struct.error,
)
"""The errors that Pillow raises on damaged input."""


def displayed(content: bytes, channels: int = 3, side: int = 0) -> Image.Image:
    """Decode an image as a viewer would show it, with 1 or 3 channels and without its metadata.

    If only `side` pixels a side are needed, a large photo may come at a lower resolution.

    Raises:
        ValueError: the image is damaged, unsupported or too large.
    """
    with _opened(io.BytesIO(content), side) as image:
        plain = _as_displayed(image, side).convert(MODES[channels])
    plain.info = {}
    return plain


def load_picture(file: Path, side: int) -> Image.Image:
    content = files.read(file, bytes_max=FILE_BYTES_MAX)
    with files.reading(file):
        return displayed(content, 3, side)


def decode(content: bytes, channels: int = 3, side: int = 0) -> Bytes:
    """Return the pixels of `displayed`, with shape (height, width, channels)."""
    plain = np.asarray(displayed(content, channels, side), dtype=np.uint8)
    return plain.reshape(*plain.shape[:2], channels)


def size_of(file: Path) -> tuple[int, int]:
    """Return the width and the height that `decode` would give.

    Raises:
        OSError: the file cannot be opened.
        ValueError: the image is damaged, unsupported or too large.
    """
    with file.open("rb") as content, _opened(content) as image:
        return image.size[::-1] if _orientation(image) in SIDEWAYS else image.size


def time_of(content: IO[bytes]) -> float:
    """Return when a photo was taken, in seconds by its camera's clock, or NaN. Raises as `size_of` does."""
    with _opened(content, 1) as image, suppress(*PILLOW_ERRORS):
        if "exif" in image.info:
            taken = image.getexif().get_ifd(ExifTags.IFD.Exif)[ExifTags.Base.DateTimeOriginal]
            return datetime.fromisoformat(taken[:19].replace(":", "-", 2)).replace(tzinfo=UTC).timestamp()
    return nan


def thumbnail(file: Path, side: int) -> bytes:
    """Return a picture in grey, squeezed to a square. Raises as `size_of` does."""
    with file.open("rb") as content, _opened(content, side) as image:
        return squeezed(_as_displayed(image, side), side)


def squeezed(image: Image.Image, side: int) -> bytes:
    return image.convert("L").resize((side, side), Image.Resampling.BOX).tobytes()


def _orientation(image: Image.Image) -> int:
    """Read the EXIF orientation from the header. Pillow rotates a TIFF by itself."""
    with suppress(*PILLOW_ERRORS):  # broken metadata does not make the image unusable
        if "exif" in image.info and image.format != "TIFF":
            return int(image.getexif().get(ExifTags.Base.Orientation, 1))
    return 1


def _as_displayed(image: Image.Image, side: int) -> Image.Image:
    """Rotate an image upright, reduce it to 8 bits per channel, and make transparent areas white."""
    if side and image.format in phones.FORMATS:
        image = phones.shrunk(image, 2 * side)
    if (turn := EXIF_TRANSPOSES.get(_orientation(image))) is not None:
        image = image.transpose(turn)
    if image.mode == "F":
        raise UnusableFileError("its pixels are floats with no fixed range", "save it as PNG")
    if image.mode.startswith("I"):
        return Image.fromarray((np.asarray(image).clip(0, 65535) >> 8).astype(np.uint8))
    if image.has_transparency_data:
        return Image.alpha_composite(Image.new("RGBA", image.size, "white"), image.convert("RGBA"))
    return image


@contextmanager
def _opened(content: IO[bytes], side: int = 0) -> Iterator[Image.Image]:
    head = content.read(12)
    formats = phones.formats_for(content) if phones.is_container(head) else FORMATS
    try:
        with warnings.catch_warnings(action="ignore"), Image.open(content, formats=formats) as image:
            if side:
                image.draft(None, (2 * side, 2 * side))
            width, height = image.size
            is_shrunk = side and image.format in phones.FORMATS
            if width * height > limits.PIXELS_MAX * (2 if is_shrunk else 1):
                raise UnusableFileError(f"it has too many pixels ({width} x {height})", RESIZE_HINT)
            yield image
    except UnusableFileError:
        raise
    except Image.DecompressionBombError:
        raise UnusableFileError("it has too many pixels", RESIZE_HINT) from None
    except UnidentifiedImageError:
        if head.startswith((b"\xff\xd8", b"\x89PNG")):
            raise ValueError("its header is damaged") from None
        if phones.is_container(head):
            raise phones.refusal() from None
        problem = "it is not a JPEG, PNG, HEIC, AVIF, WebP, BMP, GIF or TIFF"
        raise UnusableFileError(problem, "save the image as JPEG or PNG") from None
    except PILLOW_ERRORS as error:
        raise ValueError(str(error) or type(error).__name__) from None


def image_files(folder: Path) -> list[Path]:
    return [path for path in files.list_folder(folder) if path.suffix.lower() in SUFFIXES]


def class_folders(folder: Path) -> list[Path]:
    """Return the subfolders that contain images, in label order."""
    return [path for path in files.list_folder(folder) if path.is_dir() and image_files(path)]


def cache_key(*parts: object) -> str:
    return hashlib.sha256(repr(parts).encode()).hexdigest()[:24]


def load_cached(file: Path, shape: Sequence[int]) -> Bytes | None:
    """Memory-map a cached array, copy-on-write. Return None if the file is missing or damaged."""
    if not caches.is_whole(file):
        return None
    try:
        array = np.load(file, mmap_mode="c", allow_pickle=False)
    except OSError, ValueError, EOFError:
        return None
    return array if array.dtype == np.uint8 and array.shape == tuple(shape) else None


def fits_on_disk(folder: Path, shape: Sequence[int]) -> bool:
    return prod(shape) + SPARE_BYTES <= shutil.disk_usage(folder).free


def write_cached(file: Path, shape: Sequence[int], pieces: Iterable[Bytes]) -> None:
    """Write an array piece by piece, and replace the file atomically. Raises OSError."""
    with caches.storing(file) as out:
        header = {"descr": "|u1", "fortran_order": False, "shape": tuple(shape)}
        np.lib.format.write_array_header_1_0(out, header)
        for piece in pieces:
            out.write(piece.tobytes())
