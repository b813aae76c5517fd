"""Folders as their owner sees them, in the same order on every system.

Decodes one picture from bytes of which nothing is known, as a viewer shows it.

Keeps decoded pictures on the disk, mapped into memory: read as needed, and never all of them at once.
"""

import hashlib
import io
import os
import shutil
import struct
import unicodedata
import warnings
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from math import prod
from pathlib import Path
from typing import IO

import numpy as np
import numpy.typing as npt
from PIL import ExifTags, Image, UnidentifiedImageError

from p2ptrain.protocol.limits import MIB
from p2ptrain.tasks.loaders import files
from p2ptrain.tasks.loaders.files import UnfitError

Bytes = npt.NDArray[np.uint8]

SPARE_BYTES = 64 * MIB
"""Stays free on the disk."""


def key(*parts: object) -> str:
    """Name what was decoded after all that it depends on."""
    return hashlib.sha256(repr(parts).encode()).hexdigest()[:24]


def mapped(file: Path, shape: Sequence[int]) -> Bytes | None:
    """Return an array of that shape from its file, or nothing where that is missing or damaged.

    Who writes into the array changes its own memory, not the file.
    """
    try:
        array = np.load(file, mmap_mode="c", allow_pickle=False)
    except (OSError, ValueError, EOFError):
        return None
    return array if array.dtype == np.uint8 and array.shape == tuple(shape) else None


def room(folder: Path, shape: Sequence[int]) -> bool:
    """Tell whether an array of that shape fits on the disk."""
    return prod(shape) + SPARE_BYTES <= shutil.disk_usage(folder).free


def write(file: Path, shape: Sequence[int], pieces: Iterable[Bytes]) -> None:
    """Write an array piece by piece; whoever looks sees all of it or nothing.

    Raises:
        OSError: no room, or no right to write.
    """
    beside = file.with_name(f"{file.name}.{os.getpid()}.part")
    try:
        with beside.open("wb") as out:
            header = {"descr": "|u1", "fortran_order": False, "shape": tuple(shape)}
            np.lib.format.write_array_header_1_0(out, header)
            for piece in pieces:
                out.write(piece.tobytes())
        os.replace(beside, file)
    finally:
        beside.unlink(missing_ok=True)


PIXELS_MAX = 1 << 26
"""67 million, 200 MB in colours: a photograph of a good camera. Larger ones are taken for bombs."""

FORMATS = ("JPEG", "PNG", "WEBP", "BMP", "GIF", "TIFF")
ENDINGS = (
    ".jpg",
    ".jpeg",
    ".jfif",
    ".png",
    ".webp",
    ".bmp",
    ".gif",
    ".tif",
    ".tiff",
    ".heic",
    ".heif",
    ".avif",
)
"""The last three are not read: their owner is told so, which is better than a class that is missing."""

SMALLER = "make the picture smaller"
TURNS = {
    2: Image.Transpose.FLIP_LEFT_RIGHT,
    3: Image.Transpose.ROTATE_180,
    4: Image.Transpose.FLIP_TOP_BOTTOM,
    5: Image.Transpose.TRANSPOSE,
    6: Image.Transpose.ROTATE_270,
    7: Image.Transpose.TRANSVERSE,
    8: Image.Transpose.ROTATE_90,
}
SIDEWAYS = (5, 6, 7, 8)
"""Of the orientations of EXIF."""

MODES = {1: "L", 3: "RGB"}

FAULTS = (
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
"""What Pillow raises for damaged bytes, of whatever kind they are."""


def decode(content: bytes, channels: int = 3, side: int = 0) -> npt.NDArray[np.uint8]:
    """Decode a picture: uint8 of shape (height, width, channels), with one channel or three.

    side: the caller needs no more pixels along a side, so a large JPEG may come smaller, and faster.

    Raises:
        ValueError: the bytes are damaged, of another format, or hold too many pixels.
    """
    with _opened(io.BytesIO(content), side) as picture:
        plain = np.asarray(_as_seen(picture).convert(MODES[channels]), dtype=np.uint8)
    return plain.reshape(*plain.shape[:2], channels)


def size_of(file: Path) -> tuple[int, int]:
    """Return the width and the height that `decode` would give.

    Raises:
        OSError: it cannot be opened.
        ValueError: it is damaged, of another format, or states too many pixels.
    """
    with file.open("rb") as content, _opened(content) as picture:
        return picture.size[::-1] if _orientation(picture) in SIDEWAYS else picture.size


def _orientation(picture: Image.Image) -> int:
    """Look at the head of the file only. Pillow turns a TIFF by itself."""
    with suppress(*FAULTS):  # a camera's broken notes spoil no picture
        if "exif" in picture.info and picture.format != "TIFF":
            return int(picture.getexif().get(ExifTags.Base.Orientation, 1))
    return 1


def _as_seen(picture: Image.Image) -> Image.Image:
    """Return it upright, with 8 bits a channel, and on white where it is transparent."""
    if (turn := TURNS.get(_orientation(picture))) is not None:
        picture = picture.transpose(turn)
    if picture.mode == "F":
        raise UnfitError("its pixels are floats of no fixed range", "save it as PNG")
    if picture.mode.startswith("I"):
        return Image.fromarray((np.asarray(picture).clip(0, 65535) >> 8).astype(np.uint8))
    if picture.has_transparency_data:
        return Image.alpha_composite(Image.new("RGBA", picture.size, "white"), picture.convert("RGBA"))
    return picture


@contextmanager
def _opened(content: IO[bytes], side: int = 0) -> Iterator[Image.Image]:
    head = content.read(12)
    try:
        with warnings.catch_warnings(action="ignore"), Image.open(content, formats=FORMATS) as picture:
            if side:
                picture.draft(None, (2 * side, 2 * side))
            width, height = picture.size
            if width * height > PIXELS_MAX:
                raise UnfitError(f"it states {width} x {height} pixels, too many", SMALLER)
            yield picture
    except UnfitError:
        raise
    except Image.DecompressionBombError:
        raise UnfitError("it states too many pixels", SMALLER) from None
    except UnidentifiedImageError:
        if head.startswith((b"\xff\xd8", b"\x89PNG")):
            raise ValueError("its beginning is damaged") from None
        other = "neither a JPEG nor a PNG, WebP, BMP, GIF or TIFF"
        kind = "HEIC or AVIF, as phones write" if head[4:8] == b"ftyp" else other
        raise UnfitError(f"it is {kind}", "save the picture as JPEG or PNG") from None
    except FAULTS as error:
        raise ValueError(str(error) or type(error).__name__) from None


LITTER = (
    "__macosx",
    "__pycache__",
    "@eadir",
    "#recycle",
    "$recycle.bin",
    "system volume information",
    "lost+found",
)
"""What archivers, Python, file servers and systems leave, besides names with a dot first."""


def name_of(path: Path) -> str:
    """Return a name with accents as one letter, which a Mac stores as two, and with no undecodable byte."""
    return unicodedata.normalize("NFC", path.name).encode(errors="replace").decode()


def visible(folder: Path) -> list[Path]:
    """Return what a folder holds, by code points: paths sort otherwise on Windows.

    Raises:
        ConfigError: it cannot be read.
    """
    with files.reading(folder):
        found = [one for one in folder.iterdir() if one.name[0] != "." and one.name.lower() not in LITTER]
    return sorted(found, key=name_of)


def pictures(folder: Path) -> list[Path]:
    """Return the picture files of a folder."""
    return [one for one in visible(folder) if one.suffix.lower() in ENDINGS]


def classes(folder: Path) -> list[Path]:
    """Return the subfolders that hold pictures; a class's number is its place here."""
    return [one for one in visible(folder) if one.is_dir() and pictures(one)]
