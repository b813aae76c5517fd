"""Where text is cached, in what form, and how much of it there must be."""

import os
import shutil
import unicodedata
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import psutil
from filelock import FileLock

from p2ptrain import _full_disk
from p2ptrain.protocol.limits import MIB
from p2ptrain.tasks.loaders import files, images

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
    with _full_disk.filling(home):
        home.mkdir(parents=True, exist_ok=True)
    with FileLock(home / "lock"), _full_disk.filling(folder, cleans=True):
        folder.mkdir(exist_ok=True)
        (folder / f"{os.getpid()}.user").touch()
        for mark in [one for one in home.glob("*/*.user") if not psutil.pid_exists(int(one.stem))]:
            mark.unlink()
        for old in [one for one in home.iterdir() if one.is_dir() and not any(one.glob("*.user"))]:
            shutil.rmtree(old, ignore_errors=True)
        yield folder


def encoded(text: str) -> bytes:
    return unicodedata.normalize("NFC", text).encode(errors="replace")
