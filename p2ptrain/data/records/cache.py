"""Where text is cached, in what form, and how much of it there must be."""

import unicodedata
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from filelock import FileLock

from p2ptrain.data.loaders import files, images
from p2ptrain.protocol.limits import MIB
from p2ptrain.system import caches, full_disk

PLAIN = (".txt", ".text", ".md", ".markdown", ".rst")
LINES = (".jsonl", ".ndjson")

BYTES_MIN = 2000
RECORD_CHARS_MAX = 64 * MIB


@contextmanager
def cache_folder(key: tuple[object, ...], sources: list[Path]) -> Iterator[Path]:
    """Lock the folder for this state of some files. Earlier ones are deleted, unless they are in use."""
    home = files.cache() / "text" / images.cache_key(*key)
    folder = home / images.cache_key(
        [(str(one), one.stat().st_size, one.stat().st_mtime_ns) for one in sources]
    )
    with full_disk.filling(home):
        home.mkdir(parents=True, exist_ok=True)
    with FileLock(home / "lock"), full_disk.filling(folder, cleans=True):
        folder.mkdir(exist_ok=True)
        caches.mark_in_use(folder)
        caches.delete_unused(home)
        yield folder


def encoded(text: str) -> bytes:
    return unicodedata.normalize("NFC", text).encode(errors="replace")
