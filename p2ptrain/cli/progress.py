"""What a command says while it works: people take silence for a fault.

On a terminal that is one line below everything else, which counts the seconds and is gone when something else
is written; elsewhere it is a line now and then. Commands need not ask for it: `waiting` only has better words
than their names.
"""

import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from threading import Event, RLock, Thread
from typing import Any, TextIO, cast

import click
from msgspec import Struct

from p2ptrain.cli.output import LINE_CHARS_MAX, QUIET
from p2ptrain.control.formatting import human_seconds
from p2ptrain.protocol.types import clean

SILENCE_S = 1.0
"""After 2 s without a word people begin to doubt, and Python takes some time to start."""

LINE_EVERY_S = 10.0
"""Where nobody looks, such as in a file."""

LOOK_EVERY_S = 0.25

STATUS_LINE = "p2ptrain.status_line"
"""Kept where click keeps what all parts of a command line share."""

ERASE = "\r\x1b[2K"
CUT, UNCUT = "\x1b[?7l", "\x1b[?7h"
"""The terminal itself ends a line at its edge, if letters are wider than others."""

COLUMNS = 80
"""Of a terminal that does not say."""

DUMB = ("dumb", "unknown")
"""What TERM says where a line cannot be erased."""


class Activity(Struct):
    """Something that takes time. what: may change meanwhile; empty: it speaks for itself."""

    what: str
    since: float = 0.0


class StatusLine:
    """Speaks when nobody else does.

    Args:
        stream: where people read.
        is_quiet: whether they want to hear nothing.
        what: goes on if nobody says more.
        clock: gives seconds.

    changed: set when something begins or ends.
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
        self._began = self._heard = clock()
        self._doing: list[Activity] = []
        self._shown = ""
        self._is_open = False

    @property
    def rests(self) -> bool:
        """Whether there is nothing to say until something begins or ends: a daemon runs for months."""
        with self._lock:
            return self._is_quiet() or bool(self._doing and not self._doing[-1].what)

    def look(self) -> None:
        """Say what goes on, if it is time to."""
        with self._lock:
            silent_s = self._clock() - self._heard
            if silent_s >= (SILENCE_S if self.is_live else LINE_EVERY_S):
                self.speak()

    def speak(self) -> None:
        """Say what goes on, unless somebody is in the middle of a line."""
        with self._lock:
            now = self._clock()
            doing = self._doing[-1] if self._doing else Activity(self._what(), self._began)
            if self._is_open or not doing.what or self._is_quiet():
                return
            what, passed = clean(doing.what, LINE_CHARS_MAX), f" … {human_seconds(now - doing.since)}"
            if not self.is_live:
                self._heard = now
                self._write(f"{what}{passed}\n")
                return
            text = what[: self._columns - len(passed) - len("^C ")] + passed  # terminals write that
            if text != self._shown:
                self._shown = text
                self._write(f"{ERASE}{CUT}{text}{UNCUT}")

    def erase(self) -> None:
        """Leave the place to others."""
        with self._lock:
            if self._shown:
                self._shown = ""
                self._write(ERASE)

    def pass_on(self, stream: TextIO, text: str) -> int:
        """Let somebody else speak."""
        with self._lock:
            self.erase()
            if text:
                self._heard, self._is_open = self._clock(), not text.endswith("\n")
            return stream.write(text)

    def begin(self, what: str) -> Activity:
        """Say this from now on."""
        with self._lock:
            self._doing.append(Activity(what, self._clock()))
            self.changed.set()
            if not what:
                self.erase()
            return self._doing[-1]

    def end(self, activity: Activity) -> None:
        """Say what was said before."""
        with self._lock:
            self._doing.remove(activity)
            self.changed.set()
            if not activity.what:
                self._heard = self._clock()

    @property
    def _columns(self) -> int:
        try:
            return os.get_terminal_size(self._stream.fileno()).columns or COLUMNS
        except (OSError, ValueError):
            return COLUMNS

    def _write(self, text: str) -> None:
        self._stream.write(text)
        self._stream.flush()


class Heard:
    """A stream as it was, but that the status line makes way for what is written."""

    def __init__(self, stream: TextIO, line: StatusLine) -> None:
        self._stream, self._line = stream, line

    def write(self, text: str) -> int:
        """Write."""
        return self._line.pass_on(self._stream, text)

    def __getattr__(self, name: str) -> Any:
        if name == "buffer" and sys.platform == "win32":  # click would write into it
            raise AttributeError(name)
        return getattr(self._stream, name)


@contextmanager
def no_silence(context: click.Context) -> Iterator[None]:
    """Speak up whenever the command of this context has said nothing for long."""
    out, err, over = sys.stdout, sys.stderr, Event()
    if err is None:  # Windows has a Python without
        yield
        return

    def what() -> str:
        return f"p2ptrain {context.invoked_subcommand}" if context.invoked_subcommand else "loading p2ptrain"

    line = StatusLine(err, lambda: bool(context.meta.get(QUIET)), what)

    def watch() -> None:
        with suppress(OSError, ValueError):  # nobody reads it any more
            while not over.is_set():
                line.look()
                line.changed.wait(None if line.rests else LOOK_EVERY_S)
                line.changed.clear()

    watcher = Thread(target=watch, daemon=True)
    context.meta[STATUS_LINE] = line
    sys.stderr = cast("TextIO", Heard(err, line))
    if out is not None:  # also in a pipe: what reads it may write to the same terminal
        sys.stdout = cast("TextIO", Heard(out, line))
    watcher.start()
    try:
        yield
    finally:
        sys.stdout, sys.stderr = out, err
        del context.meta[STATUS_LINE]
        over.set()
        line.changed.set()
        watcher.join()
        line.erase()


@contextmanager
def waiting(what: str, *, at_once: bool = False) -> Iterator[Activity]:
    """Say what takes so long, if it does.

    at_once: it keeps the interpreter to itself, so that nothing can be said later.
    """
    context = click.get_current_context(silent=True)
    line: StatusLine | None = context.meta.get(STATUS_LINE) if context else None
    if line is None:
        yield Activity(what)
        return
    activity = line.begin(what)
    if at_once and line.is_live:
        line.speak()
    try:
        yield activity
    finally:
        line.end(activity)


def others_speak() -> AbstractContextManager[Activity]:
    """Leave the terminal to another program, or to a screen of its own."""
    return waiting("")
