"""Lets Pillow open HEIC and AVIF, the formats of phones, and decodes such photos in bounded memory."""

import importlib
import importlib.util
import os
import threading
from functools import cache
from typing import IO

from PIL import Image

from p2ptrain.protocol.limits import MIB
from p2ptrain.tasks.loaders.files import UnusableFileError

FORMATS = ("AVIF", "HEIF")
SUFFIXES = (".heic", ".heif", ".hif", ".avif")

DECODERS = ("pillow_heif", "pi_heif")
"""p2ptrain installs the second, which has no GPL code. The first is newer, so whoever has it gets it."""

BYTES_MAX = 64 * MIB
"""The decoders read a whole file even for its header."""

_decoding = threading.Lock()


def is_container(head: bytes) -> bool:
    """Return whether a file that begins so may be HEIC or AVIF. It may also be a video."""
    return head[4:8] == b"ftyp"


def formats_for(content: IO[bytes]) -> tuple[str, ...]:
    """Return the formats in which Pillow may try such a file. Raises UnusableFileError."""
    if content.seek(0, os.SEEK_END) > BYTES_MAX:
        raise UnusableFileError(f"it holds more than {BYTES_MAX} bytes", "use a smaller file")
    return FORMATS if _has_heif() else FORMATS[:1]


def refusal() -> UnusableFileError:
    """Return the error for such a file that Pillow has not recognised."""
    if _has_heif():
        return UnusableFileError("it is a video, or a damaged HEIC or AVIF", "save the image as JPEG")
    return UnusableFileError("no decoder for HEIC is installed", "install pillow-heif, or save it as JPEG")


@cache
def _has_heif() -> bool:
    name = next(filter(importlib.util.find_spec, DECODERS), None)
    if name is not None:
        importlib.import_module(name).register_heif_opener(depth_images=False)
    return name is not None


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
