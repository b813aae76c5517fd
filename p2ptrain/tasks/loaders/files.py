"""Finds the folder with the files of a data set, and reads files that may be damaged."""

import codecs
import glob
import gzip
import hashlib
import struct
import zlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from importlib.resources.abc import Traversable
from pathlib import Path
from typing import IO

import platformdirs

from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.limits import GIB, MIB
from p2ptrain.tasks.loaders import download
from p2ptrain.tasks.loaders.catalogue import SETS, Known
from p2ptrain.trainer.data.folders import VARIABLE as VARIABLE
from p2ptrain.trainer.data.folders import named

BYTES_MAX = GIB
"""One file in memory: six times the largest known, CIFAR-100's train data."""

BLOCK_BYTES = MIB

GZIP = b"\x1f\x8b"
AGAIN = "get the file again"
READABLE = "give yourself the right to read it"


TEXTS = (".txt", ".data", ".test")


class UnfitError(ValueError):
    """A file is whole, but of no use as it is; `hint` says what would help."""

    def __init__(self, why: str, hint: str) -> None:
        super().__init__(why)
        self.hint = hint


def cache() -> Path:
    """Return the folder for data that was downloaded, or made of other data."""
    return Path(platformdirs.user_cache_dir("p2ptrain", appauthor=False)) / "datasets"


def find(dataset: str, files: Sequence[str] = ()) -> Path:
    """Return a folder that holds the files of a data set; those that are known are downloaded if need be.

    Looks into the folders of `P2PTRAIN_DATA` and into their subfolders of the usual names, into what the
    system's packages bring, and into the cache. A file may be there with `.gz` or without.

    Args:
        dataset: the name of a known set, or of any other.
        files: what must be there; by default all of a known set, in any of its forms.

    Raises:
        ConfigError: the set is not here, and could not be got; the hint says what to put where.
    """
    known = SETS.get(dataset) or Known(dataset, ())
    layouts = (tuple(files),) if files else known.layouts
    holding = {
        folder: layout for folder in folders(dataset) for layout in layouts[::-1] if _holds(folder, layout)
    }
    others = [folder for folder in holding if known.mark and not _is_marked(folder, known)]
    copies = [folder for folder in holding if folder not in others]
    archives = [one for folder in folders(dataset) for name in known.archives for one in folder.glob(name)]
    for folder in copies:  # a single copy is left to its reader, which checks it anyway
        if len(copies) + len(archives) == 1 or _is_official(folder, holding[folder], dataset):
            return folder
    kept, failures = cache() / (known.folders or (dataset,))[0], []
    for archive in archives:
        try:
            return download.unpacked(known, archive, kept)
        except ConfigError as error:
            failures.append(error)
    if copies:
        return copies[0]
    if failures:
        raise failures[0]
    if not known.downloads or known.terms:
        raise _absent(dataset, known, layouts, others)
    try:
        return download.fetch(known, kept)
    except ConfigError as error:
        absent = _absent(dataset, known, layouts, others)
        raise ConfigError(f"{absent.message}; {error.message}", error.hint or absent.hint) from None


def folders(dataset: str) -> Iterator[Path]:
    """Give the folders where a data set may be, in the order of search; each of them exists.

    Raises:
        ConfigError: `P2PTRAIN_DATA` names only folders that do not exist.
    """
    known = SETS.get(dataset) or Known(dataset, ())
    given = named()
    roots = [one.parent if one.is_file() else one for one in given if one.exists()]
    if given and not roots:
        raise ConfigError(
            f"{given[0]}, which {VARIABLE} or --data names, is not a folder", "name the folder of the data"
        )
    for root in roots:
        for name in (*known.folders, dataset):
            any_case = "".join(f"[{c.lower()}{c.upper()}]" if c.isalpha() else glob.escape(c) for c in name)
            for pattern in (any_case, f"{any_case}/{any_case}"):  # Windows unpacks into a second folder
                yield from sorted(one for one in root.glob(pattern) if one.is_dir())
        yield root
    rest = (*map(Path, known.system), *(cache() / name for name in (*known.folders, dataset)))
    yield from (candidate for candidate in rest if candidate.is_dir())


def choose(folder: Traversable, name: str) -> Traversable:
    """Return the file of that name in a folder, or what unpacking programs made of it."""
    bare = name.removesuffix(".gz")
    names = name, bare, f"{bare}.gz", bare.replace("-idx", ".idx"), f"{bare}/{bare}", f"{bare}.txt"
    paths = [folder / one for one in names]
    return max(paths, key=lambda path: (path.is_file(), path.is_dir()))  # the first of the best


def plain_text(content: bytes) -> bytes:
    """Undo what Windows does to a text: a byte order mark, UTF-16, its line ends."""
    if content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        content = content.decode("utf-16", "replace").encode()
    return content.removeprefix(codecs.BOM_UTF8).replace(b"\r\n", b"\n")


def read(file: Traversable, dataset: str = "", most: int = BYTES_MAX) -> bytes:
    """Return what a file holds, unpacked if it is compressed by gzip; a text as `plain_text` gives it.

    Args:
        file: what to read.
        dataset: the known set whose official file it must be; empty: any.
        most: bytes that it may hold.

    Raises:
        ConfigError: it is missing, unreadable, damaged, too large, or not the official one.
    """
    with reading(file), file.open("rb") as stored:
        packed = stored.read(2) == GZIP
        stored.seek(0)
        if packed:
            with gzip.open(stored) as unpacked:
                content = _bounded(unpacked, most)
        else:
            content = _bounded(stored, most)
        if not content:
            raise ValueError("it is empty")
    if file.name.removesuffix(".gz").endswith(TEXTS):
        content = plain_text(content)
    if dataset:
        _check(file, content, dataset)
    return content


def _bounded(stored: IO[bytes] | gzip.GzipFile, most: int) -> bytes:
    blocks, size = [], 0
    while block := stored.read(BLOCK_BYTES):
        blocks.append(block)
        size += len(block)
        if size > most:
            raise UnfitError(f"it holds more than {most} bytes", "take a smaller file")
    return b"".join(blocks)


@contextmanager
def reading(file: Traversable) -> Iterator[None]:
    """Turn what goes wrong while a file is read into a sentence that names it.

    Raises:
        ConfigError: in place of an error of the system, of a format or of a value.
    """
    try:
        yield
    except FileNotFoundError:
        raise ConfigError(
            f"{file} is missing", f"put it there, or name another folder with {VARIABLE} or --data"
        ) from None
    except IsADirectoryError:
        raise ConfigError(
            f"{file} is a folder, not a file", "name a file, or put the file in its place"
        ) from None
    except PermissionError:
        raise ConfigError(f"{file} may not be read", READABLE) from None
    except EOFError:
        raise ConfigError(f"{file} cannot be read: it ends too early", _fix(file)) from None
    except (zlib.error, gzip.BadGzipFile):
        raise ConfigError(f"{file} cannot be read: its compressed bytes are damaged", _fix(file)) from None
    except struct.error:
        raise ConfigError(f"{file} cannot be read: it ends within a number", _fix(file)) from None
    except OSError as error:
        raise ConfigError(f"{file} cannot be read: {error.strerror or error}", _fix(file)) from error
    except UnfitError as error:
        raise ConfigError(f"{file} cannot be read: {error}", error.hint) from None
    except ValueError as error:
        raise ConfigError(f"{file} cannot be read: {error}", _fix(file)) from error


def _fix(file: Traversable) -> str:
    """Say what to do about a damaged file."""
    downloaded = isinstance(file, Path) and file.is_relative_to(cache())
    return "delete it, and it is downloaded again" if downloaded else AGAIN


def digest(content: bytes, expected: str) -> str:
    """Return the MD5 or SHA-256 of bytes in hex, whichever was expected."""
    if len(expected) == 32:
        return hashlib.md5(content, usedforsecurity=False).hexdigest()
    return hashlib.sha256(content).hexdigest()


def _check(file: Traversable, content: bytes, dataset: str) -> None:
    known = SETS[dataset]
    name = file.name.removesuffix(".gz").replace(".idx", "-idx")
    expected = known.digests.get(name) or known.digests.get(name.removesuffix(".txt"))
    if expected is not None and (found := digest(content, expected)) != expected:
        kind = "MD5" if len(expected) == 32 else "SHA-256"
        raise ConfigError(
            f"{file} is damaged, or not of {known.title}: its {kind} is {found[:12]}…, not {expected[:12]}…",
            f"{_fix(file)}; {_source(known)}",
        )


def _is_official(folder: Path, layout: Sequence[str], dataset: str) -> bool:
    digests = SETS[dataset].digests if dataset in SETS else {}
    try:
        return all(
            read(choose(folder, name), dataset) for name in layout if name.removesuffix(".gz") in digests
        )
    except ConfigError:
        return False


def _holds(folder: Path, layout: Sequence[str]) -> bool:
    return not _missing(folder, layout)


def _missing(folder: Path, layout: Sequence[str]) -> list[str]:
    try:
        return [name for name in layout if not choose(folder, name).is_file()]
    except OSError as error:
        raise ConfigError(
            f"{folder} cannot be read: {error.strerror}", "give yourself the right to read it"
        ) from None


def _is_marked(folder: Path, known: Known) -> bool:
    """Tell a set from another with the same names of files. What cannot be read is left to its reader."""
    try:
        content = read(choose(folder, known.mark))
    except ConfigError:
        return True
    return digest(content, known.digests[known.mark]) == known.digests[known.mark]


def _absent(
    dataset: str, known: Known, layouts: Sequence[Sequence[str]], others: Sequence[Path]
) -> ConfigError:
    """Say what is missing, and what to do about it."""
    begun = [
        (len(lacking), folder, lacking)
        for folder in folders(dataset)
        for layout in layouts
        if 0 < len(lacking := _missing(folder, layout)) < len(layout)
    ]
    if others:
        why = f"the files in {others[0]} are damaged, or of another set"
    elif begun:
        _, folder, lacking = min(begun)
        why = f"{folder} lacks {', '.join(lacking)}"
    else:
        why = "no folder with its files was found"
    wanted = " or ".join(", ".join(layout) for layout in layouts)
    hint = f"put {wanted} into a folder, and name it with --data or {VARIABLE}"
    return ConfigError(f"{known.title} is not here: {why}", f"{hint}; {_source(known)}".removesuffix("; "))


def _source(known: Known) -> str:
    """Say where a set comes from."""
    parts = [f"it comes from {known.downloads[0].urls[0]}"] if known.downloads else []
    if known.package:
        parts.append(f"or with `apt-get install {known.package}`")
    if known.terms:
        parts.append(f"mind its terms: {known.terms}")
    return ", ".join(parts)
