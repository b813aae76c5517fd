"""Puts a swarm's files together as they were when it last trained, for a swarm from before 0.5.0.

Such a swarm has no ledger of its splits, so files that have grown since would be divided anew. Its stamp
identifies the files as they were.
"""

import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

Sizes = list[tuple[Path, int]]

CUTS_MAX = 5_000_000
"""The most files times lengths that are tried, which takes some seconds."""


class Stamp(NamedTuple):
    """The files as they are now, when they were last stamped, and whether names and sizes fit that stamp."""

    files: list[Path]
    time_ns: int
    matches: Callable[[Sizes], bool]


def find(stamp: Stamp) -> Sizes | None:
    """Raises OSError."""
    return next(filter(stamp.matches, _candidates(stamp)), None)


def _candidates(stamp: Stamp) -> Iterator[Sizes]:
    """Yield the files without those that have come since the stamp, and then with one of them cut short."""
    stamped = stamp.time_ns
    facts = {one: one.stat() for one in stamp.files}
    # A copy can keep its time of writing, and a changed owner or a new link sets the other time.
    for newer in (
        {one for one, fact in facts.items() if max(fact.st_mtime_ns, fact.st_ctime_ns) > stamped},
        {one for one, fact in facts.items() if fact.st_mtime_ns > stamped},
    ):
        old = [(one, fact.st_size) for one, fact in facts.items() if one not in newer]
        yield old
    left = CUTS_MAX
    for grown in sorted(newer):
        for size in _line_ends(grown):
            if (left := left - len(old) - 1) < 0:
                return
            yield sorted([*old, (grown, size)])


def _line_ends(file: Path) -> Iterator[int]:
    """Yield the lengths that a file may have had before lines were added."""
    size = 0
    with file.open("rb") as stream:
        for line in stream:
            yield size + len(line.rstrip(b"\r\n"))
            yield (size := size + len(line))


@contextmanager
def put_together(earlier: Sizes, source: Path, within: Path) -> Iterator[Path]:
    """Yield what stands for `source`."""
    with TemporaryDirectory(prefix="earlier-", dir=within) as place:
        for file, size in earlier:
            _copy(file, Path(place, file.relative_to(source.parent)), size)
        yield Path(place, source.name)


def _copy(file: Path, target: Path, size: int) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    if size == file.stat().st_size:
        with suppress(OSError):  # Windows allows few users a symbolic link
            return target.symlink_to(file)
    shutil.copyfile(file, target)
    return os.truncate(target, size)
