"""Tells whether a daemon runs the code that is installed now. An update leaves a running daemon as it was.

The version number cannot say, because p2ptrain is installed from a repository, where many commits share one.
"""

import hashlib
import os
from functools import cache
from pathlib import Path

from msgspec.structs import replace

from p2ptrain import __version__
from p2ptrain.control.api import Status

PACKAGE = Path(__file__).parents[1]

RESTART = "run `p2ptrain stop`, then start it again"


@cache
def build(package: Path = PACKAGE) -> str:
    """Return a digest of the names and sizes of the source files, as they were when first asked for.

    Reading the files would slow `status`, and their dates differ between two installations of one commit.
    """
    files = []
    for folder, folders, names in os.walk(package):
        folders[:] = [one for one in folders if one != "__pycache__"]
        place = folder.removeprefix(str(package))
        sources = [one for one in names if one.endswith(".py")]
        files += [(place, one, os.lstat(f"{folder}/{one}").st_size) for one in sources]
    return hashlib.sha256(repr(sorted(files)).encode()).hexdigest()[:16]


def mismatch(status: Status) -> str:
    """Say how the daemon differs from this program, if it does."""
    if status.build == build():
        return ""
    numbers = "" if status.version == __version__ else f" ({status.version}, and this is {__version__})"
    return f"the daemon runs another version than is installed{numbers}"


def with_warning(status: Status) -> Status:
    """Add the warning that an outdated daemon cannot give by itself."""
    if differs := mismatch(status):
        return replace(status, warnings=(f"{differs}; {RESTART}", *status.warnings))
    return status
