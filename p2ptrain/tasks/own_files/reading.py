"""Opens text files in common encodings, and walks folders."""

import codecs
import gzip
import io
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Any

from p2ptrain.tasks.loaders import files

LEGACY = "p2ptrain-cp1252"
LOOK_BYTES = 1 << 16
AS_UTF8 = "save it as plain text or CSV, in UTF-8"


def _as_windows(error: Any) -> tuple[str, int]:
    return error.object[error.start : error.end].decode("cp1252", "replace"), error.end


codecs.register_error(LEGACY, _as_windows)


@contextmanager
def open_text(file: Path) -> Iterator[IO[str]]:
    """Open UTF-8, UTF-16 or Windows-1252 text, gzipped or not, with any line endings.

    Raises:
        ConfigError: the file is unreadable or not text, or the body of the `with` raises ValueError.
    """
    with files.reading(file), file.open("rb") as stored:
        stream: Any = gzip.GzipFile(fileobj=stored) if stored.peek(2).startswith(files.GZIP) else stored
        head = stream.read(LOOK_BYTES)
        stream.seek(0)
        is_wide = head.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
        if not is_wide and (head.count(0) > len(head) / 100 or head.startswith((b"%PDF-", b"PK\3\4"))):
            raise files.UnfitError("it is not plain text", AS_UTF8)
        if not is_wide and head.decode(errors="replace").count("\ufffd") > len(head) / 5:
            raise files.UnfitError("its encoding is neither Unicode nor Western European", AS_UTF8)
        with io.TextIOWrapper(stream, "utf-16" if is_wide else "utf-8-sig", LEGACY) as text:
            yield text


def walk(folder: Path) -> Iterator[Path]:
    """Yield the visible files under a folder, in the same order on every system. Links are followed once."""
    seen, left = set(), [folder]
    while left:
        path = left.pop()
        if path.is_file():
            yield path
        elif path.is_dir() and path.resolve() not in seen:
            seen.add(path.resolve())
            left += reversed(files.list_folder(path))
