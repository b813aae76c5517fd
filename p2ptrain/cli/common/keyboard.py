"""Reads the keyboard without blocking, and tells whether anybody is at it."""

import os
import select
import sys
import time
from contextlib import suppress

from p2ptrain.protocol.types import Seconds

LINE_BYTES_MAX = 4096
"""What Linux's terminals hold of one line."""


def is_attended() -> bool:
    """Return whether a person would see a question and could answer it.

    Not so if any stream is redirected, or in a shell's background job, which reading would suspend.
    """
    if not all(stream is not None and stream.isatty() for stream in (sys.stdin, sys.stdout, sys.stderr)):
        return False
    if sys.platform == "win32":  # it has no such jobs, and `_streams` has replaced NUL
        return True
    try:
        return os.tcgetpgrp(sys.stdin.fileno()) == os.getpgrp()
    except OSError:  # it does not control this process, so there are no jobs
        return True


def has_input(wait_s: Seconds) -> bool:
    """Return whether input arrives within this time: a line, or on Windows its first key."""
    if sys.platform == "win32":
        import msvcrt

        time.sleep(wait_s)
        return bool(msvcrt.kbhit())
    with suppress(OSError):
        return bool(select.select([sys.stdin], [], [], wait_s)[0])
    return False


def read_line() -> str:
    """Read a line, from any thread. One that waits in `sys.stdin` would hold its lock when Python exits."""
    return os.read(sys.stdin.fileno(), LINE_BYTES_MAX).decode(errors="replace")


def discard_input() -> None:
    """Drop what has been typed, so that it answers no later question and does not reach the shell."""
    if sys.platform == "win32":
        import msvcrt

        while msvcrt.kbhit():
            msvcrt.getwch()
    else:
        import termios

        with suppress(OSError, termios.error):
            termios.tcflush(sys.stdin, termios.TCIFLUSH)
