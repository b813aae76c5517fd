"""Standard streams for a process without a console, such as `pythonw.exe` under the Task Scheduler."""

import errno
import io
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import pairwise
from pathlib import Path

KEPT_CHARS = 4000


class Unseen(io.TextIOBase):
    """Keeps only the end of what is written."""

    encoding = "utf-8"
    tail = ""

    def write(self, text: str) -> int:
        self.tail = (self.tail + text)[-KEPT_CHARS:]
        return len(text)


def supply_missing() -> None:
    if sys.stdin is None or _is_nul(sys.stdin):
        sys.stdin = io.StringIO()
    if sys.stdout is None:
        sys.stdout = Unseen()
    if sys.stderr is None:
        sys.stderr = Unseen()


def _is_nul(stream: object) -> bool:
    """Return whether a stream is the NUL device.

    Windows calls NUL a terminal, but nobody can answer there.
    """
    raw = getattr(getattr(stream, "buffer", None), "raw", None)  # a console has a class of its own
    return sys.platform == "win32" and isinstance(raw, io.FileIO) and raw.isatty()


@contextmanager
def closed_pipes() -> Iterator[None]:
    """Raise BrokenPipeError on Windows too, where writing to a closed pipe is an "invalid argument"."""
    try:
        yield
    except OSError as error:
        is_bare = error.errno == errno.EINVAL and not (error.filename or getattr(error, "winerror", None))
        if sys.platform == "win32" and is_bare and not sys.stdout.isatty():
            raise BrokenPipeError from error
        raise


def keep_unseen_error() -> None:
    """Write a failed command's last words to `start.log`, if nobody could read them."""
    if isinstance(sys.stderr, Unseen):
        with suppress(OSError):
            (named_home() / "start.log").write_text(sys.stderr.tail, "utf-8", "replace")


def named_home() -> Path:
    """Return the home of a command that has failed, when click has already forgotten its options."""
    from p2ptrain.home.home import find_home  # `--help` does without it

    words = [part for word in sys.argv for part in (word.split("=", 1) if word[:2] == "--" else [word])]
    return find_home(dict(pairwise(words)).get("--home")).path
