"""Where p2ptrain keeps what it can make or download again, and the one way to write that.

A cached file is not synced, so a power cut can leave anything of it. It therefore ends with a checksum, and
counts as missing if that is wrong. Files in another program's format get a *seal* instead: a cached file with
their checksums. What must last goes through `durable.py`.
"""

import os
import shutil
import stat
import threading
import zlib
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO

import msgspec
import platformdirs

from p2ptrain.system import durable, portable

CHECKSUM_BYTES = 4

SAMPLES, SAMPLE_BYTES = 256, 64 * 1024
"""A file that is larger than all samples together is synced, so that checking only those is enough."""

OTHERS = stat.S_IRWXG | stat.S_IRWXO


def path() -> Path:
    return Path(platformdirs.user_cache_dir("p2ptrain", appauthor=False))


def folder() -> Path:
    """Return the cache, closed to other accounts, because it holds copies of the user's files.

    On Windows it lies in the user's profile, which is closed already.
    """
    cache = path()
    with suppress(OSError):  # whoever writes there explains it
        cache.mkdir(mode=0o700, parents=True, exist_ok=True)
        if (mode := stat.S_IMODE(cache.stat().st_mode)) & OTHERS:
            cache.chmod(mode & ~OTHERS)
    return cache


def store(file: Path, data: bytes) -> None:
    """Raises OSError."""
    with storing(file) as stream:
        stream.write(data)


@contextmanager
def storing(file: Path) -> Iterator[IO[bytes]]:
    """Yield a stream whose content replaces a file unless the block fails. Raises OSError."""
    file.parent.mkdir(parents=True, exist_ok=True)
    new = file.with_name(f"{file.name}.{os.getpid()}-{threading.get_ident()}.part")
    try:
        with new.open("wb+") as stream:
            yield stream
            size = stream.tell()
            checksum = _checksum(stream, size)
            stream.seek(size)
            stream.write(checksum)
        _sync_if_sampled(new)
        portable.move_blob(new, file)
    finally:
        portable.discard(new)


def is_whole(file: Path) -> bool:
    """Return whether a file is as `storing` left it."""
    try:
        with file.open("rb") as stream:
            return _content_size(stream) is not None
    except OSError:
        return False


def load(file: Path) -> bytes | None:
    """Return what was stored, or None if it is missing or damaged."""
    with suppress(OSError), file.open("rb") as stream:
        if (size := _content_size(stream)) is not None:
            stream.seek(0)
            return stream.read(size)
    return None


def seal(file: Path, sealed: Iterable[Path], note: bytes = b"") -> None:
    """Store a note, which `unseal` returns only while some files in or below its folder stay as they are.

    Raises OSError.
    """
    checksums = {}
    for one in sealed:
        _sync_if_sampled(one)
        checksums[one.relative_to(file.parent).as_posix()] = _checksum_of(one)
    store(file, msgspec.msgpack.encode((note, checksums)))


def unseal(file: Path) -> bytes | None:
    """Return a seal's note, or None if the seal or one of its files is missing or damaged."""
    with suppress(OSError, msgspec.DecodeError):
        note, checksums = msgspec.msgpack.decode(load(file) or b"", type=tuple[bytes, dict[str, bytes]])
        if all(_checksum_of(file.parent / name) == checksum for name, checksum in checksums.items()):
            return note
    return None


def _content_size(stream: IO[bytes]) -> int | None:
    size = stream.seek(0, os.SEEK_END) - CHECKSUM_BYTES
    if size < 0:
        return None
    stream.seek(size)
    return size if stream.read() == _checksum(stream, size) else None


def _checksum_of(file: Path) -> bytes:
    with file.open("rb") as stream:
        return _checksum(stream, stream.seek(0, os.SEEK_END))


def _checksum(stream: IO[bytes], size: int) -> bytes:
    """Sum up the size, and that many bytes or evenly spaced samples of them."""
    found = zlib.crc32(str(size).encode())
    for start in range(0, size, max(SAMPLE_BYTES, size // SAMPLES)):
        stream.seek(start)
        found = zlib.crc32(stream.read(min(SAMPLE_BYTES, size - start)), found)
    return found.to_bytes(CHECKSUM_BYTES)


def _sync_if_sampled(file: Path) -> None:
    if file.stat().st_size > SAMPLES * SAMPLE_BYTES:
        durable.sync(file)


def mark_in_use(entry: Path) -> None:
    """Keep a folder from being deleted while this process runs."""
    (entry / f"{os.getpid()}.user").touch()


def delete_unused(parent: Path) -> None:
    """Delete the folders in this one that no running process has marked. Hold its lock meanwhile."""
    import psutil  # it would slow down every command's start

    for mark in [one for one in parent.glob("*/*.user") if not psutil.pid_exists(int(one.stem))]:
        mark.unlink()
    for old in [one for one in parent.iterdir() if one.is_dir() and not any(one.glob("*.user"))]:
        shutil.rmtree(old, ignore_errors=True)
