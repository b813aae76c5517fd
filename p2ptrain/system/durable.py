"""The one way to write what must last, and to read it back.

What can be made again goes through `caches.py`.
Once a function here has returned, a power cut does not undo it. Until then, a file has its old content or its
new one, and never a part of either. All of them raise OSError.
"""

import os
import re
import shutil
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from random import Random
from types import ModuleType

import msgspec

from p2ptrain.system import portable

PRIVATE, USUAL = 0o600, 0o666
PRIVATE_FOLDER, USUAL_FOLDER = 0o700, 0o777
"""Modes, before the umask. What the user has asked for gets the usual one."""

_names = Random()


def read[T](path: Path, kind: type[T], codec: ModuleType = msgspec.json) -> T | None:
    """Return None if the file is missing. A damaged one raises OSError, as an unreadable one does."""
    try:
        value: T = codec.decode(portable.retry_while_locked(path.read_bytes), type=kind)
    except FileNotFoundError:
        return None
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise OSError(str(error)) from None
    return value


def write(path: Path, data: bytes, mode: int = PRIVATE) -> None:
    with new_version(path, mode) as new:
        new.write_bytes(data)


@contextmanager
def new_version(path: Path, mode: int = PRIVATE) -> Iterator[Path]:
    """Yield an empty file, which replaces `path` unless the block fails."""
    delete_leftovers(path.parent, f".{path.name}.")
    new = path.with_name(f".{path.name}.{_own_suffix()}")
    try:
        new.touch(mode, exist_ok=False)
        yield new
        sync(new)
        move(new, path)
    except BaseException:
        portable.discard(new)
        raise


@contextmanager
def staging(parent: Path, prefix: str) -> Iterator[Path]:
    """Yield a private folder in which to prepare files. What has not been moved out of it is deleted."""
    delete_leftovers(parent, prefix)
    folder = parent / f"{prefix}{_own_suffix()}"
    folder.mkdir(PRIVATE_FOLDER)
    try:
        yield folder
    finally:
        shutil.rmtree(folder, ignore_errors=True)
        sync_names(parent)


def sync(path: Path) -> None:
    """Put a file's content on the disk, or all that a folder holds."""
    if path.is_dir():
        for entry in path.iterdir():
            sync(entry)
        sync_names(path)
        return
    try:
        file = portable.retry_while_locked(lambda: path.open("rb+" if os.name == "nt" else "rb"))
    except PermissionError:  # Windows syncs only what may be written, and we have not written this
        return
    with file:
        flush(file.fileno())


def flush(handle: int) -> None:
    """Put an open file on the disk. On macOS, `fsync` only hands it to the drive's cache (`man 2 fsync`)."""
    if sys.platform == "darwin":
        import fcntl

        with suppress(OSError):  # network shares and some external disks do not support it
            fcntl.fcntl(handle, fcntl.F_FULLFSYNC)
            return
    os.fsync(handle)


def sync_names(folder: Path) -> None:
    """Make a folder's list of files last. Systems that cannot open folders do so on their own."""
    with suppress(OSError):
        handle = os.open(folder, os.O_RDONLY)
        try:
            flush(handle)
        finally:
            os.close(handle)


def move(source: Path, target: Path) -> None:
    """Rename a file or a folder that is synced, replacing any file there."""
    portable.move(source, target)
    sync_names(target.parent)
    if source.parent != target.parent:
        sync_names(source.parent)


def remove(path: Path) -> None:
    """Delete a file, if it is there."""
    with suppress(FileNotFoundError):
        portable.retry_while_locked(path.unlink)
        sync_names(path.parent)


def mark(path: Path, is_set: bool = True) -> None:
    """Create or delete an empty file, which says something by being there."""
    if is_set:
        write(path, b"")
    else:
        remove(path)


def make_folder(path: Path, mode: int = PRIVATE_FOLDER) -> None:
    """Create a folder, and those above it with the usual mode, unless it is there."""
    missing = [one for one in (path, *path.parents) if not one.exists()]
    path.mkdir(mode, parents=True, exist_ok=True)
    for one in missing:
        sync_names(one.parent)


def _own_suffix() -> str:
    return f"{os.getpid()}-{_names.getrandbits(24):06x}.new"


def delete_leftovers(folder: Path, prefix: str) -> None:
    """Delete what a killed process was preparing. It can be large, and can hold private text."""
    pattern = re.compile(rf"{re.escape(prefix)}(\d+)-[0-9a-f]{{6}}\.new")
    with suppress(OSError):  # the write explains it
        for found in filter(None, map(pattern.fullmatch, os.listdir(folder))):
            import psutil  # it would slow down every command's start

            if not psutil.pid_exists(int(found[1])):
                shutil.rmtree(folder / found[0], ignore_errors=True)
                portable.discard(folder / found[0])
