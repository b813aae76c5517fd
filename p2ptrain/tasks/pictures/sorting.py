"""Copies pictures into a folder for each class. It never moves, changes or overwrites a file."""

import filecmp
import os
import re
import shutil
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from itertools import count
from pathlib import Path

from p2ptrain.protocol.errors import ConfigError, writing
from p2ptrain.protocol.types import clean
from p2ptrain.system import portable
from p2ptrain.tasks.pictures.answering import Answer
from p2ptrain.trainer.data import folders

UNSURE = "unsure"
SURE = 0.7
"""A picture with a lower probability is put apart."""

NAME_CHARS_MAX = 60
"""A file system takes 255 bytes, and a character has up to four."""

FORBIDDEN = re.compile(r'[\\/:*?"<>|]|^[. ]|[. ]$')
DEVICE = re.compile(r"(con|prn|aux|nul|com\d|lpt\d) *(\.|$)", re.I)


class Sorter:
    """Sorts into the folder `out`. Raises ConfigError if that cannot be written, or is trained on.

    counts: the pictures of each subfolder. present: how many of them were there already.
    """

    def __init__(self, out: Path, classes: Sequence[str]) -> None:
        own = os.environ.get(folders.OWN_VARIABLE)
        if own and out.resolve().is_relative_to(Path(own).resolve()):
            problem = f"{out} is in your training folder, so the model would learn from its own guesses"
            raise ConfigError(problem, "give --sort another folder")
        with writing(out):
            out.mkdir(parents=True, exist_ok=True)
        self._out = out
        *names, self.unsure = folder_names([*classes, UNSURE])
        self._names = dict(zip(classes, names, strict=True))
        self.counts: Counter[str] = Counter()
        self.present = 0

    def put(self, file: Path, answer: Answer) -> None:
        is_sure = float(answer.probability) >= SURE and not answer.problem
        name = self._names[answer.label] if is_sure else self.unsure
        with writing(self._out / name):
            self.present += not _copy(file, self._out / name)
        self.counts[name] += 1


def folder_names(classes: Sequence[str]) -> list[str]:
    """Return names that every system takes, and tells apart. The founder has chosen those of the classes."""
    found: dict[str, str] = {}
    for name in classes:
        safe = FORBIDDEN.sub("_", clean(name, NAME_CHARS_MAX)) or "_"
        safe = f"_{safe}" if DEVICE.match(safe) else safe
        free = next(one for one in (_numbered(safe, at) for at in count(1)) if one.casefold() not in found)
        found[free.casefold()] = free
    return list(found.values())


def _numbered(name: str, number: int) -> str:
    return name if number == 1 else f"{name} ({number})"


def _copy(file: Path, folder: Path) -> bool:
    """Copy a file under a name that is free. Return False if the folder has it already."""
    folder.mkdir(exist_ok=True)
    for number in count(1):
        copy = folder / f"{_numbered(file.stem, number)}{file.suffix}"
        if not os.path.lexists(copy):
            break
        if copy.is_file() and filecmp.cmp(file, copy, shallow=False):
            return False
    with file.open("rb") as original:
        new = copy.open("xb")
        try:
            with new:
                shutil.copyfileobj(original, new)
        except BaseException:  # half a picture would pass for the whole
            portable.discard(copy)
            raise
    stat = file.stat()
    with suppress(OSError):  # some network disks refuse it
        os.utime(copy, ns=(stat.st_atime_ns, stat.st_mtime_ns))
    return True
