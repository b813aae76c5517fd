"""Lets Pillow open HEIC and AVIF, the formats of phones, and decodes such photos in bounded memory."""

import os
import threading
from functools import cache
from typing import IO

from PIL import Image

from p2ptrain.data.loaders.files import UnusableFileError
from p2ptrain.protocol.limits import MIB

FORMATS = ("AVIF", "HEIF")
SUFFIXES = (".heic", ".heif", ".hif", ".avif")

LIBHEIF_MIN = (1, 23, 4)
"""Earlier ones let a picture run code (CVE-2026-84383). Built from source, pillow-heif has the system's."""

BYTES_MAX = 64 * MIB
"""The decoders read a whole file even for its header."""

BOXES_MAX = 16
"""The pixels are in the third or fourth."""

_decoding = threading.Lock()


def is_container(head: bytes) -> bool:
    """Return whether a file that begins so may be HEIC or AVIF. It may also be a video."""
    return head[4:8] == b"ftyp"


def formats_for(content: IO[bytes]) -> tuple[str, ...]:
    """Return the formats in which Pillow may try such a file. Raises UnusableFileError."""
    if content.seek(0, os.SEEK_END) > BYTES_MAX:
        raise UnusableFileError(f"it holds more than {BYTES_MAX} bytes", "use a smaller file")
    if _is_cut_short(content):
        raise UnusableFileError("it is cut short", "copy the file again")
    return FORMATS if _has_heif() else FORMATS[:1]


def _is_cut_short(content: IO[bytes]) -> bool:
    """Libheif makes up the missing end of a picture. Each box begins with its size (ISO/IEC 14496-12)."""
    size = content.seek(0, os.SEEK_END)
    start = 0
    for _ in range(BOXES_MAX):
        content.seek(start)
        head = content.read(16)
        length = int.from_bytes(head[:4])
        start += int.from_bytes(head[8:]) if length == 1 else length
        if head[4:8] == b"mdat" or start >= size:
            return start > size
    return False


def refusal() -> UnusableFileError:
    """Return the error for such a file that Pillow has not recognised."""
    if _has_heif():
        return UnusableFileError("it is a video, or a damaged HEIC or AVIF", "save the image as JPEG")
    return UnusableFileError(
        "the installed decoder for HEIC is unsafe", "update pillow-heif, or save it as JPEG"
    )


@cache
def _has_heif() -> bool:
    import pillow_heif

    is_safe = tuple(map(int, pillow_heif.libheif_version().split(".")[:3])) >= LIBHEIF_MIN
    if is_safe:
        pillow_heif.register_heif_opener(depth_images=False)
    return is_safe


def shrunk(image: Image.Image, side: int) -> Image.Image:
    """Return a photo with at least `side` pixels a side, and free its full size.

    Unlike a JPEG, it can only be decoded whole. So threads take turns.
    """
    factor = min(image.size) // side
    if factor < 2:
        return image
    with _decoding:
        small = image.resize((image.width // factor, image.height // factor), Image.Resampling.BOX)
        image.close()
    return small
