"""Waiting, and the status line, which shows that a slow command is still working.

In a terminal the line sits below the other output, counts seconds, and is erased before anything else is
written. Elsewhere it is printed periodically. Every command has one; `waiting` gives it a more specific text.
"""

import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from threading import Event, RLock, Thread
from typing import Any, TextIO, cast

import click

from p2ptrain.cli.common.output import QUIET
from p2ptrain.display.formatting import human_seconds
from p2ptrain.operations.frontend import LINE_CHARS_MAX, Activity
from p2ptrain.protocol.types import clean
from p2ptrain.trainer import activity as trainer_activity

SILENCE_S = 1.0
"""Users suspect a hang after 2 s of silence, and Python's start-up takes part of that."""

LOG_INTERVAL_S = 10.0
"""The time between status lines in a file or pipe."""

REDRAW_INTERVAL_S = 0.25

STATUS_LINE = "p2ptrain.status_line"
"""The key of the `StatusLine` in click's `Context.meta`."""

ERASE = "\r\x1b[2K"
WRAP_OFF, WRAP_ON = "\x1b[?7l", "\x1b[?7h"
"""With wrapping off, the terminal truncates a line that wide characters make too long."""

DEFAULT_COLUMNS = 80

DUMB = ("dumb", "unknown")
"""TERM values of terminals that cannot erase a line."""


class StatusLine:
    """Shows the current activity when there is no other output.

    Args:
        stream: where to write.
        is_quiet: returns whether to stay hidden.
        what: returns the text to show when there is no activity.
        clock: returns the time in seconds.

    The event `changed` is set when an activity starts or ends.
    """

    def __init__(
        self,
        stream: TextIO,
        is_quiet: Callable[[], bool],
        what: Callable[[], str],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.is_live = stream.isatty() and os.environ.get("TERM") not in DUMB
        self._stream, self._is_quiet, self._what, self._clock = stream, is_quiet, what, clock
        self.changed = Event()
        self._lock = RLock()
        self._started = self._last_output = clock()
        self._activities: list[Activity] = []
        self._shown = ""
        self._is_mid_line = False

    @property
    def is_idle(self) -> bool:
        """Whether polling can stop until the next change, which matters in a long-running daemon."""
        with self._lock:
            return self._is_quiet() or bool(self._activities and not self._activities[-1].what)

    def tick(self) -> None:
        """Draw the line if there has been no output for long enough."""
        with self._lock:
            silent_s = self._clock() - self._last_output
            if silent_s >= (SILENCE_S if self.is_live else LOG_INTERVAL_S):
                self.draw()

    def draw(self) -> None:
        """Draw the line, unless other output is in the middle of one."""
        with self._lock:
            now = self._clock()
            activity = self._activities[-1] if self._activities else Activity(self._what(), self._started)
            if self._is_mid_line or not activity.what or self._is_quiet():
                return
            what = "; ".join(filter(None, dict.fromkeys((activity.what, trainer_activity.current()))))
            what, elapsed = clean(what, LINE_CHARS_MAX), f" … {human_seconds(now - activity.since)}"
            if not self.is_live:
                self._last_output = now
                self._write(f"{what}{elapsed}\n")
                return
            text = what[: self._columns - len(elapsed) - len("^C ")] + elapsed  # terminals echo ^C
            if text != self._shown:
                self._shown = text
                self._write(f"{ERASE}{WRAP_OFF}{text}{WRAP_ON}")

    def erase(self) -> None:
        with self._lock:
            if self._shown:
                self._shown = ""
                self._write(ERASE)

    def write_through(self, stream: TextIO, text: str) -> int:
        """Erase the status line and write other output."""
        with self._lock:
            self.erase()
            if text:
                self._last_output, self._is_mid_line = self._clock(), not text.endswith("\n")
            return stream.write(text)

    def push(self, what: str) -> Activity:
        """Show a new activity until it is popped."""
        with self._lock:
            self._activities.append(Activity(what, self._clock()))
            self.changed.set()
            if not what:
                self.erase()
            return self._activities[-1]

    def pop(self, activity: Activity) -> None:
        with self._lock:
            self._activities.remove(activity)
            self.changed.set()
            if not activity.what:
                self._last_output = self._clock()

    @property
    def _columns(self) -> int:
        try:
            return os.get_terminal_size(self._stream.fileno()).columns or DEFAULT_COLUMNS
        except OSError, ValueError:
            return DEFAULT_COLUMNS

    def _write(self, text: str) -> None:
        self._stream.write(text)
        self._stream.flush()


class StatusAwareStream:
    """Wraps a stream so that the status line is erased before each write."""

    def __init__(self, stream: TextIO, line: StatusLine) -> None:
        self._stream, self._line = stream, line

    def write(self, text: str) -> int:
        return self._line.write_through(self._stream, text)

    def __getattr__(self, name: str) -> Any:
        if name == "buffer" and sys.platform == "win32":  # click would use it to bypass `write`
            raise AttributeError(name)
        return getattr(self._stream, name)


@contextmanager
def status_line(context: click.Context) -> Iterator[None]:
    """Show a status line whenever this context's command has been silent for a while."""
    out, err, done = sys.stdout, sys.stderr, Event()
    if err is None:  # pythonw on Windows
        yield
        return

    def what() -> str:
        return f"p2ptrain {context.invoked_subcommand}" if context.invoked_subcommand else "loading p2ptrain"

    line = StatusLine(err, lambda: bool(context.meta.get(QUIET)), what)

    def watch() -> None:
        with suppress(OSError, ValueError):  # the stream was closed
            while not done.is_set():
                line.tick()
                line.changed.wait(None if line.is_idle else REDRAW_INTERVAL_S)
                line.changed.clear()

    watcher = Thread(target=watch, daemon=True)
    context.meta[STATUS_LINE] = line
    sys.stderr = cast("TextIO", StatusAwareStream(err, line))
    if out is not None:  # even for a pipe, whose reader may write to the same terminal
        sys.stdout = cast("TextIO", StatusAwareStream(out, line))
    watcher.start()
    try:
        yield
    finally:
        sys.stdout, sys.stderr = out, err
        del context.meta[STATUS_LINE]
        done.set()
        line.changed.set()
        watcher.join()
        line.erase()


@contextmanager
def waiting(what: str, *, at_once: bool = False) -> Iterator[Activity]:
    """Describe a slow operation in the status line.

    Use `at_once` if the operation holds the GIL, which would keep the line from being drawn later.
    """
    context = click.get_current_context(silent=True)
    line: StatusLine | None = context.meta.get(STATUS_LINE) if context else None
    if line is None:
        yield Activity(what)
        return
    activity = line.push(what)
    if at_once and line.is_live:
        line.draw()
    try:
        yield activity
    finally:
        line.pop(activity)


def status_line_hidden() -> AbstractContextManager[Activity]:
    """Leave the terminal to another program or a full-screen UI."""
    return waiting("")
