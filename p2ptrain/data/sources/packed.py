"""Opens a file's bytes, however they are compressed. A new compression format goes into `FORMATS`.

A file in a zip archive has a path as if the archive were a folder: `corpus.zip/news/1.txt`.
"""

import bz2
import gzip
import io
import lzma
import re
import struct
import zlib
from collections.abc import Callable, Iterable, Iterator
from compression import zstd
from contextlib import ExitStack, contextmanager
from functools import lru_cache, partial
from itertools import accumulate
from pathlib import Path
from typing import IO, Any
from zipfile import BadZipFile, ZipFile, ZipInfo

from p2ptrain.data.sources import limits
from p2ptrain.data.sources.limits import unreadable
from p2ptrain.protocol.errors import ConfigError, reading
from p2ptrain.protocol.limits import KIB, MIB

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


ENTRY_BYTES = 256
"""A generous mean for a file's entry in an archive's directory."""


def unpacked_name(name: str) -> str:
    return SUFFIX.sub("", name)


def _damaged(file: Path) -> ConfigError:
    return unreadable(file, "its compressed data is damaged or truncated", "copy it again")


class _Unpacked(io.RawIOBase):
    """Keeps a decompressor within the limit, and explains its errors."""

    def __init__(self, file: Path, stream: Any, archive: _Archive | None) -> None:
        self._file = file
        self._stream = stream
        self._archive = archive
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
        if self._archive:
            self._archive.grow(self._file, self._stream.tell())
        else:
            limits.check_text(self._file, self._stream.tell(), self._stored)
        return count


@contextmanager
def open_bytes(file: Path) -> Iterator[io.BufferedReader]:
    """Open a file as a stream that can start over. Raises ConfigError or OSError."""
    archive = _listing(outer) if (outer := archive_of(file)) else None
    with ExitStack() as stack:

        def unpacked(source: Any) -> io.BufferedReader:
            return io.BufferedReader(_Unpacked(file, stack.enter_context(source), archive))

        stream = unpacked(archive.open(file)) if archive else stack.enter_context(file.open("rb"))
        for start, open_format in FORMATS.items():
            if re.match(start, stream.peek(16)):
                stream = unpacked(open_format(stream))
                break
        yield stream


def blocks(file: Path) -> Iterator[bytes]:
    with open_bytes(file) as stream:
        yield from iter(partial(stream.read, MIB), b"")


def check_size(file: Path, most: int) -> None:
    """Raise ConfigError if a file unpacks to more. Nothing of it is kept meanwhile."""
    with open_bytes(file) as stream:
        is_packed = isinstance(stream.raw, _Unpacked)
    for size in accumulate(map(len, blocks(file))) if is_packed else [file.stat().st_size]:
        limits.check_size(file, size, most)


def check_directory(file: Path, files_max: int) -> None:
    """Raise ConfigError if a zip archive lists too much. `ZipFile` would load all of that first."""
    with file.open("rb") as stream:
        stream.seek(max(0, file.stat().st_size - 65 * KIB))
        tail = stream.read()
    # Only Zip64 has room for more than 65,535 files.
    if (at := tail.rfind(b"PK\6\6")) >= 0 and tail[at + 56 : at + 60] == b"PK\6\7":
        count, size = struct.unpack_from("<QQ", tail, at + 32)
        limits.check_count(file, max(count, size // ENTRY_BYTES), files_max, "files in it")


def stored_bytes(file: Path) -> int:
    archive = archive_of(file)
    return _listing(archive).members[file].compress_size if archive else file.stat().st_size


@contextmanager
def with_archives_open(
    files: Iterable[Path], skip: Callable[[Path, ConfigError], None] | None = None
) -> Iterator[list[Path]]:
    """Replace each zip archive by its visible files. Raises ConfigError, unless `skip` takes the archive."""
    try:
        members = []
        for file in files:
            try:
                with reading(file):
                    members += _members(file)
            except ConfigError as error:
                if skip is None:
                    raise
                skip(file, error)
        yield members
    finally:
        _listing.cache_clear()


def _members(file: Path) -> list[Path]:
    if file.suffix.lower() not in (".zip", ""):
        return [file]
    with file.open("rb") as stream:
        if stream.read(len(ZIP)) != ZIP:
            return [file]
    archive = _listing(file)
    return list(archive.members) if archive.members and not archive.is_document else [file]


def archive_of(file: Path) -> Path | None:
    return None if file.exists() else next((one for one in file.parents if one.is_file()), None)


class _Archive:
    """Its files share one limit, also if they are compressed once more."""

    def __init__(self, file: Path) -> None:
        check_directory(file, limits.FILES_MAX)
        try:
            self._zip = ZipFile(file)
        except BadZipFile, ValueError, NotImplementedError:
            raise _damaged(file) from None
        entries = sorted(self._zip.infolist(), key=lambda one: one.filename)
        self._file, self._stored, self._sizes = file, file.stat().st_size, dict[Path, int]()
        self._unpacked = sum(one.file_size for one in entries)
        limits.check_count(file, len(entries), limits.FILES_MAX, "files in it")
        limits.check_text(file, self._unpacked, self._stored)
        self.is_document = not OFFICE_PARTS.isdisjoint(self._zip.namelist())
        self.members: dict[Path, ZipInfo] = {}
        for entry in entries:
            parts = [one for one in re.split(r"[/\\:]", entry.filename) if one.strip(".")]
            if parts and not entry.is_dir() and not any(one.startswith((".", "__MACOSX")) for one in parts):
                if (member := file.joinpath(*parts)) in self.members:
                    raise unreadable(file, f"it has two files called {parts[-1]!r}", "unpack it first")
                self.members[member] = entry

    def grow(self, member: Path, size: int) -> None:
        """Note that a file unpacks to at least this size."""
        if (more := size - self._sizes.get(member, self.members[member].file_size)) > 0:
            self._sizes[member] = size
            self._unpacked += more
            limits.check_text(self._file, self._unpacked, self._stored)

    def open(self, member: Path) -> IO[bytes]:
        try:
            return self._zip.open(self.members[member])
        except NotImplementedError:
            raise unreadable(member, "its kind of compression is not supported", "unpack it first") from None
        except RuntimeError:
            raise unreadable(member, "it has a password", "unpack it first") from None
        except BadZipFile, ValueError:
            raise _damaged(member) from None


_listing = lru_cache(maxsize=1)(_Archive)
"""The archive stays open, because opening it for each of its files would take quadratic time."""
