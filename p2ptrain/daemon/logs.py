"""Names for peers: two words made from the key, so that people can tell them apart.

What the node notes, as a person would say it; the log keeps names and fields, for searching.

The log: one line an event, local time, at most six files of 10 MB; and its last events, for front ends.

Whatever a peer's words are, they cannot begin a line nor speak to the terminal.

The last things of a kind, for readers that come at any time and read at any speed.
"""

import asyncio
import logging
import sys
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from itertools import islice
from logging.handlers import RotatingFileHandler
from pathlib import Path
from threading import Lock
from typing import Any, Generic, Literal, TypeVar

from p2ptrain.control.api import Event
from p2ptrain.control.formatting import number, percent
from p2ptrain.protocol.effects import Note
from p2ptrain.protocol.types import PeerId

T = TypeVar("T")


class Recent(Generic[T]):
    """Keeps so many; any thread may add. count: how many there ever were."""

    def __init__(self, kept: int) -> None:
        self._kept: deque[T] = deque(maxlen=kept)
        self._lock = Lock()
        self.count = 0

    def add(self, one: T) -> None:
        """Add one, and forget the oldest."""
        with self._lock:
            self._kept.append(one)
            self.count += 1

    def since(self, count: int) -> tuple[int, tuple[T, ...]]:
        """Return how many there are now, and those that came after so many, as far as they are kept."""
        with self._lock:
            old = max(0, len(self._kept) - (self.count - count))
            return self.count, tuple(islice(self._kept, old, None))


FORMAT = "%(asctime)s %(levelname)-7s %(message)s"
FILE_BYTES_MAX = 10_000_000
FILES_KEPT = 5
EVENTS_KEPT = 1000
EVENT_CHARS_MAX = 500

logger = logging.getLogger("p2ptrain")

QUIET = ("saved", "averaged", "exchange_failed", "peer_down", "fetch_failed")
"""What happens all the time: kept for those who ask, not shown in the foreground."""

LIVELY = ("saved", "averaged", "peer_down")
"""Of these, what front ends show: it tells that there is life."""


class OneLine(logging.Formatter):
    """Shows what cannot be printed as an escape; only the lines of a traceback stay lines, indented."""

    def formatMessage(self, record: logging.LogRecord) -> str:  # noqa: N802
        """Write the line of an event."""
        return visible(super().formatMessage(record))

    def formatException(self, ei: Any) -> str:  # noqa: N802
        """Write a traceback."""
        return "\n".join("    " + visible(line) for line in super().formatException(ei).split("\n"))


def visible(text: str) -> str:
    """Replace line ends, colours and all else that is not printed by escapes."""
    return "".join(
        one if one.isprintable() else one.encode("unicode_escape", "backslashreplace").decode()
        for one in text
    )


events: Recent[Event] = Recent(EVENTS_KEPT)
"""Of this process, as the log is."""


class Keeper(logging.Handler):
    """Makes an event of each line. Whoever logs a note gives its name and a sentence: `event`, `sentence`."""

    def emit(self, record: logging.LogRecord) -> None:
        """Keep a line."""
        try:
            text = getattr(record, "sentence", "") or record.getMessage()
        except (TypeError, ValueError):
            return self.handleError(record)
        if record.exc_info:
            text = f"{text}: {record.exc_info[1]!r}"
        name, text = getattr(record, "event", ""), visible(text[:EVENT_CHARS_MAX])
        level = "info" if name in LIVELY else _level(record.levelno)
        events.add(Event(events.count + 1, record.created, level, name, text))


class Brief(OneLine):
    """For people: what happened, as a sentence, without the traceback that the file has."""

    def format(self, record: logging.LogRecord) -> str:
        """Write one line, whatever an exception holds."""
        brief = logging.makeLogRecord({**record.__dict__, "exc_info": None, "exc_text": None})
        if sentence := getattr(record, "sentence", ""):
            brief.msg, brief.args = sentence, ()
        return super().format(brief)


def log_mistake(_: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """Take what nobody caught in the event loop: others and the rest of the program go on."""
    error = context.get("exception")
    text = f"a mistake in p2ptrain: {error!r}" if error else str(context["message"])
    logger.error("%s", text, exc_info=error)


def _level(number: int) -> Literal["debug", "info", "warning", "error"]:
    if number >= logging.ERROR:
        return "error"
    if number >= logging.WARNING:
        return "warning"
    return "info" if number >= logging.INFO else "debug"


class Files(RotatingFileHandler):
    """Begins a new file when one is full; on Windows it grows on as long as somebody reads it."""

    def doRollover(self) -> None:  # noqa: N802
        """Begin a new file."""
        try:
            super().doRollover()
            self.maxBytes = FILE_BYTES_MAX
        except OSError:
            self.maxBytes += FILE_BYTES_MAX


def open_log(path: Path, *, console: int | None) -> None:
    """Write everything to the file, and to the terminal what has this level; None: nothing."""
    logging.raiseExceptions = False  # a full disk must not fill the terminal
    file = Files(path, "a", FILE_BYTES_MAX, FILES_KEPT, encoding="utf-8", delay=True)
    file.setFormatter(OneLine(FORMAT))
    logger.addHandler(file)
    logger.addHandler(Keeper())
    logger.setLevel(logging.DEBUG)
    logger.propagate = False
    if console is not None:
        terminal = logging.StreamHandler(sys.stderr)
        terminal.setFormatter(Brief("%(asctime)s %(message)s", "%H:%M:%S"))
        terminal.setLevel(console)
        logger.addHandler(terminal)


def close_log() -> None:
    """Let go of the files."""
    for handler in list(logger.handlers):
        logger.removeHandler(handler)
        with suppress(OSError):  # the disk is full
            handler.close()


WHO = ("peer", "from", "silent")
"""Fields that name a peer by its first letters."""

SENTENCES: Mapping[str, tuple[str, ...]] = {
    "peer_up": ("{peer} is connected",),
    "peer_down": ("{peer} is gone: {reason}",),
    "peer_charged": ("{peer} broke a rule: {offence}",),
    "banned": ("{peer} is banned",),
    "pardoned": ("{peer} is welcome again",),
    "members_expired": ("{count} members were not heard of for long, and are forgotten",),
    "other_version": ("{peer} speaks version {speaks} of the protocol, this computer {here}",),
    "identity_used_elsewhere": ("another computer uses the identity of this one",),
    "trainer_ready": ("the trainer is ready: {parameters} parameters, step {step}",),
    "trainer_lost": ("the trainer ended: {reason}",),
    "saved": ("saved step {step}",),
    "tested": ("on test data: loss {loss}, accuracy {accuracy}",),
    "thinned": ("the disk's room is used up: {count} older weights, kept for others, are deleted",),
    "paused": ("paused: {reason}",),
    "resumed": ("going on",),
    "finished": ("finished: {reason}",),
    "diverged": ("training diverged at step {step}",),
    "learn_failed": ("{what} failed: {reason}",),
    "fetch_failed": ("weights did not come: {reason}",),
    "exchange_failed": ("the exchange with {peer} failed: {reason}",),
    "averaged": ("averaged with {peer}: loss {loss}", "averaged, {peers} together: loss {loss}"),
    "refused": ("left out what {peer} offered: loss {mixed}", "left out a mean: loss {loss}, not {before}"),
    "caught_up": ("took over what the others have: loss {loss}, before {before}",),
    "restarted": ("began again, {how}, at step {step}",),
    "adopted": ("took over the weights of {from}: loss {loss}",),
    "moved": ("moved through the mean of {from}'s chain: loss {loss}, before {before}",),
    "chain_met": ("met the chain of {from}, {hop} hops long",),
    "round": ("round {round} closed: {participants} took part",),
    "joined": ("round {round} joined from {parts} parts",),
    "round_empty": ("round {round} brought nothing",),
    "round_lost": ("round {round} was lost",),
    "ring_failed": ("no mean came about: {reason}",),
    "line_ended": ("the line of peers ended: {reason}",),
}
"""By the name of a note; the first one whose fields are all there is taken."""


def sentence(note: Note, called: Callable[[str], str]) -> str:
    """Say a note; without a sentence of its own, its name and fields.

    Args:
        note: may hold peers' words.
        called: returns a peer's name for its first letters.
    """
    fields = {name: _word(name, value, called) for name, value in note.fields.items()}
    for form in SENTENCES.get(note.event, ()):
        try:
            return form.format_map(fields)
        except KeyError:
            continue
    words = ", ".join(f"{name.replace('_', ' ')} {value}" for name, value in fields.items())
    return f"{note.event.replace('_', ' ')}{f': {words}' if words else ''}"


def _word(name: str, value: Any, called: Callable[[str], str]) -> str:
    if name in WHO and isinstance(value, str):
        return called(value) if value else "nobody"
    if isinstance(value, float):
        return percent(value) if name == "accuracy" else number(value)
    return ", ".join(map(str, value)) if isinstance(value, list | tuple) else str(value)


FIRST = """
amber azure birch brisk calm cedar clear coral crisp dawn dusk early ember fair fern fleet
frost gold grand green hazel honey iron ivory jade keen light lilac lunar maple mint misty
"""
SECOND = """
badger bear crane crow deer dove eagle egret falcon finch fox gull hare hawk heron ibex
jay kite koala lark lynx mole moose newt otter owl panda quail raven robin seal swan
"""


def nickname(peer: PeerId) -> str:
    """Return the same two words for the same key, everywhere."""
    first, second = FIRST.split(), SECOND.split()
    return f"{first[peer[0] % len(first)]}-{second[peer[1] % len(second)]}"
