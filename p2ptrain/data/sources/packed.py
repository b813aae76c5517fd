"""Opens a file's bytes, however they are compressed. A new compression format goes into `FORMATS`.

A file in a zip archive has a path as if the archive were a folder: `corpus.zip/news/1.txt`.
"""

import bz2
import gzip
import io
import lzma
import re
import zlib
from collections.abc import Callable, Iterable, Iterator
from compression import zstd
from contextlib import ExitStack, contextmanager
from functools import lru_cache
from pathlib import Path
from typing import IO, Any
from zipfile import BadZipFile, ZipFile, ZipInfo

from p2ptrain.protocol.errors import ConfigError

UNPACKED_BYTES = 2 * 10**9
RATIO_MAX = 100
"""A file may unpack to this size, or to this many times its own. Text shrinks three to ten times."""

ZSTD_WINDOW_LOG = 31
"""`zstd --long=31`, which large dumps use."""


def _open_zstd(stored: IO[bytes]) -> Any:
    return zstd.ZstdFile(stored, options={zstd.DecompressionParameter.window_log_max: ZSTD_WINDOW_LOG})


FORMATS: dict[bytes, Callable[[IO[bytes]], Any]] = {
    rb"\x1f\x8b": gzip.open,
    rb"BZh[1-9](1AY&SY|\x17rE8P)": bz2.open,
    rb"\xfd7zXZ\x00": lzma.open,
    rb"\x28\xb5\x2f\xfd|[\x50-\x5f]\x2a\x4d\x18": _open_zstd,
}
"""How each format begins, and what opens it."""

SUFFIX = re.compile(r"\.(gz|gzip|bz2|xz|zst|zstd)$", re.I)

ZIP = b"PK\3\4"
OFFICE_PARTS = {"[Content_Types].xml", "mimetype"}
"""Word, Excel, OpenDocument and EPUB files are zip archives with one of these."""


def unpacked_name(name: str) -> str:
    return SUFFIX.sub("", name)


def unreadable(file: Path, why: object, hint: str) -> ConfigError:
    return ConfigError(f"{file} cannot be read: {why}", hint)


def _check_size(file: Path, stored: int, unpacked: int) -> None:
    if unpacked > max(UNPACKED_BYTES, RATIO_MAX * stored):
        why = f"it unpacks to over {UNPACKED_BYTES / 1e9:g} GB and over {RATIO_MAX} times its size"
        raise unreadable(file, why, "if that is right, unpack it first")


def _damaged(file: Path) -> ConfigError:
    return unreadable(file, "its compressed data is damaged or truncated", "copy it again")


class _Unpacked(io.RawIOBase):
    """Keeps a decompressor within the limit, and explains its errors."""

    def __init__(self, file: Path, stream: Any) -> None:
        self._file = file
        self._stream = stream
        self._stored = stored_bytes(file)

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        return int(self._stream.seek(offset, whence))

    def readinto(self, buffer: Any) -> int:
        try:
            count: int = self._stream.readinto(buffer)
        except OSError as error:  # gzip and bz2 raise it without a number
            raise (error if error.errno else _damaged(self._file)) from None
        except EOFError, zlib.error, lzma.LZMAError, zstd.ZstdError, BadZipFile:
            raise _damaged(self._file) from None
        _check_size(self._file, self._stored, self._stream.tell())
        return count


@contextmanager
def open_bytes(file: Path) -> Iterator[io.BufferedReader]:
    """Open a file as a stream that can start over. Raises ConfigError or OSError."""
    with ExitStack() as stack:

        def unpacked(source: Any) -> io.BufferedReader:
            return io.BufferedReader(_Unpacked(file, stack.enter_context(source)))

        stream = unpacked(_open_member(file)) if archive_of(file) else stack.enter_context(file.open("rb"))
        for start, open_format in FORMATS.items():
            if re.match(start, stream.peek(16)):
                stream = unpacked(open_format(stream))
                break
        yield stream


def stored_bytes(file: Path) -> int:
    archive = archive_of(file)
    return _listing(archive)[1][file].compress_size if archive else file.stat().st_size


@contextmanager
def with_archives_open(files: Iterable[Path]) -> Iterator[list[Path]]:
    """Replace each zip archive by its visible files. Raises ConfigError."""
    try:
        yield [member for file in files for member in _members(file)]
    finally:
        _listing.cache_clear()


def _members(file: Path) -> list[Path]:
    if file.suffix.lower() not in (".zip", ""):
        return [file]
    with file.open("rb") as stream:
        if stream.read(len(ZIP)) != ZIP:
            return [file]
    archive, members = _listing(file)
    return list(members) if members and OFFICE_PARTS.isdisjoint(archive.namelist()) else [file]


def archive_of(file: Path) -> Path | None:
    return None if file.exists() else next((one for one in file.parents if one.is_file()), None)


@lru_cache(maxsize=1)
def _listing(file: Path) -> tuple[ZipFile, dict[Path, ZipInfo]]:
    """The archive stays open, because opening it for each of its files would take quadratic time."""
    try:
        archive = ZipFile(file)
    except BadZipFile, ValueError, NotImplementedError:
        raise _damaged(file) from None
    _check_size(file, file.stat().st_size, sum(one.file_size for one in archive.infolist()))
    members = {}
    for entry in sorted(archive.infolist(), key=lambda one: one.filename):
        parts = [one for one in re.split(r"[/\\:]", entry.filename) if one.strip(".")]
        if parts and not entry.is_dir() and not any(one.startswith((".", "__MACOSX")) for one in parts):
            if file.joinpath(*parts) in members:
                raise unreadable(file, f"it has two files called {parts[-1]!r}", "unpack it first")
            members[file.joinpath(*parts)] = entry
    return archive, members


def _open_member(file: Path) -> IO[bytes]:
    archive, members = _listing(archive_of(file))
    try:
        return archive.open(members[file])
    except NotImplementedError:
        raise unreadable(file, "its kind of compression is not supported", "unpack it first") from None
    except RuntimeError:
        raise unreadable(file, "it has a password", "unpack it first") from None
    except BadZipFile, ValueError:
        raise _damaged(file) from None
