"""Says which folder is full, and how to move it. A failed write does not name its file."""

import errno
import os
import re
import shutil
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.system import caches as system_caches
from p2ptrain.system import portable

NUMBERS = errno.ENOSPC, errno.EDQUOT

IN_WORDS = re.compile(
    r"No space left on device|Disk quota exceeded|\(os error 112\)|\d+ requested and \d+ written"
)
"""How libraries in Rust, and numpy, say it."""

FULL_BYTES = 1 << 20


class DiskFullError(P2PTrainError):
    """`option` chooses the folder, unless that is a cache or the temporary one."""

    def __init__(self, folder: Path | None, option: str = "") -> None:
        for known, variable in _movable().items():
            if folder is not None and not option and folder.is_relative_to(known):
                folder, option = known, variable
        other = f", or choose another disk with {option}" if option else ""
        super().__init__(f"the disk is full{f' ({folder})' if folder else ''}", f"free some space{other}")


def _movable() -> dict[Path, str]:
    cache = system_caches.path()
    caches = Path(os.environ.get("XDG_CACHE_HOME") or "~/.cache").expanduser()
    return {
        cache: "XDG_CACHE_HOME" if sys.platform == "linux" else "a link in place of that folder",
        Path(os.environ.get("HF_HOME") or caches / "huggingface"): "HF_HOME",
    }


def is_cause_of(error: BaseException | None) -> bool:
    """Also look at the errors that this one replaced: a reader may have taken it for its own."""
    seen: list[BaseException] = []
    while error is not None and error not in seen:
        seen.append(error)
        if getattr(error, "errno", None) in NUMBERS or IN_WORDS.search(str(error)):
            return True
        error = error.__cause__ or error.__context__
    return False


def located(error: BaseException, home: Path) -> DiskFullError:
    """Find the folder for an error that `filling` has not named: the file's, or a usual one that is full."""
    usual = {home: "--home", **_movable()}
    with suppress(OSError):
        usual[Path(tempfile.gettempdir())] = "TEMP" if sys.platform == "win32" else "TMPDIR"
    if file := getattr(error, "filename", None):
        return DiskFullError(Path(file), "--home" if Path(file).is_relative_to(home) else "")
    for folder, option in usual.items():
        with suppress(OSError):
            if shutil.disk_usage(folder).free < FULL_BYTES:
                return DiskFullError(folder, option)
    return DiskFullError(None)


@contextmanager
def filling(folder: Path, option: str = "", *, cleans: bool = False) -> Iterator[None]:
    """Raise DiskFullError if the block runs out of space. `cleans` then deletes its new files."""
    before = set(folder.glob("*")) if cleans else set()
    try:
        yield
    except Exception as error:
        if not is_cause_of(error):
            raise
        for path in set(folder.glob("*")) - before if cleans else ():
            portable.discard(path)
        if isinstance(error, DiskFullError):
            raise
        raise DiskFullError(folder, option) from error
