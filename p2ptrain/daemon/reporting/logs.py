"""The log, its recent events for front ends, and readable forms of notes.

The log has one line per event, in local time, in at most six files of 10 MB. Text from peers is escaped so
that it cannot forge a line or control the terminal.
"""

import asyncio
import logging
import sys
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from itertools import islice
from logging.handlers import RotatingFileHandler
from pathlib import Path
from threading import Lock
from typing import Any, Literal

from p2ptrain.control.api import Event
from p2ptrain.display import brevity
from p2ptrain.display.formatting import number, percent
from p2ptrain.display.names import with_names
from p2ptrain.protocol.effects import Note
from p2ptrain.protocol.types import PeerId, short

FORMAT = "%(asctime)s %(levelname)-7s %(message)s"
FILE_BYTES_MAX = 10_000_000
FILES_KEPT = 5
EVENTS_KEPT = 1000
EVENT_CHARS_MAX = 500

logger = logging.getLogger("p2ptrain")

QUIET = (
    "saved",
    "averaged",
    "shared",
    "exchange_failed",
    "peer_down",
    "fetch_failed",
    "checked",
    "spot_checked",
)
"""Routine events, which are logged but not shown in the terminal."""

ACTIVITY = ("saved", "averaged", "shared", "peer_down", "checked")
"""Routine events that front ends still show, as signs of activity."""

PEER_FIELDS = ("peer", "from", "silent", "leader")
"""Note fields that hold the prefix of a peer id."""


class RingBuffer[T]:
    """A thread-safe ring buffer for readers at any speed. `count` is the total number of items added."""

    def __init__(self, capacity: int) -> None:
        self._items: deque[T] = deque(maxlen=capacity)
        self._lock = Lock()
        self.count = 0

    def add(self, one: T) -> None:
        with self._lock:
            self._items.append(one)
            self.count += 1

    def since(self, count: int) -> tuple[int, tuple[T, ...]]:
        """Return the current count, and the items added after `count` that are still buffered."""
        with self._lock:
            old = max(0, len(self._items) - (self.count - count))
            return self.count, tuple(islice(self._items, old, None))


class EscapingFormatter(logging.Formatter):
    """Escapes unprintable characters. Only tracebacks span several lines, which are indented."""

    def formatMessage(self, record: logging.LogRecord) -> str:  # noqa: N802
        return escape_unprintable(super().formatMessage(record))

    def formatException(self, ei: Any) -> str:  # noqa: N802
        return "\n".join(
            "    " + escape_unprintable(line) for line in super().formatException(ei).split("\n")
        )


def escape_unprintable(text: str) -> str:
    """Escape line breaks, colour codes and other unprintable characters."""
    return "".join(
        one if one.isprintable() else one.encode("unicode_escape", "backslashreplace").decode()
        for one in text
    )


events: RingBuffer[Event] = RingBuffer(EVENTS_KEPT)
"""Process-wide, like the logger."""


class EventHandler(logging.Handler):
    """Adds each record to `events`. Records of notes carry the extras `event` and `sentence`."""

    def emit(self, record: logging.LogRecord) -> None:
        try:
            text = getattr(record, "sentence", "") or record.getMessage()
        except TypeError, ValueError:
            return self.handleError(record)
        if record.exc_info:
            text = f"{text}: {record.exc_info[1]!r}"
        name, text = getattr(record, "event", ""), escape_unprintable(text[:EVENT_CHARS_MAX])
        level = "info" if name in ACTIVITY else _level(record.levelno)
        events.add(Event(events.count + 1, record.created, level, name, text))


class ConsoleFormatter(EscapingFormatter):
    """Formats a record as one readable sentence, without its traceback."""

    def format(self, record: logging.LogRecord) -> str:
        brief = logging.makeLogRecord({**record.__dict__, "exc_info": None, "exc_text": None})
        if sentence := getattr(record, "sentence", ""):
            brief.msg, brief.args = sentence, ()
        return "\n".join(map(brevity.fitted, super().format(brief).splitlines()))


def _is_news(record: logging.LogRecord) -> bool:
    """Leave out of a brief terminal what its command says in other words."""
    if not brevity.is_on() or record.levelno >= logging.WARNING:
        return True
    message = record.getMessage()
    if getattr(record, "event", "") in ("trainer_ready", "tested") or message.startswith("tuned: "):
        return False
    source, _, line = message.partition(": ")
    return source != "trainer" or not brevity.is_repeated(line)


def log_loop_error(_: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """Log an exception that reached the event loop. The daemon keeps running."""
    error = context.get("exception")
    text = f"internal error: {error!r}" if error else str(context["message"])
    logger.error("%s", text, exc_info=error)


def _level(number: int) -> Literal["debug", "info", "warning", "error"]:
    if number >= logging.ERROR:
        return "error"
    if number >= logging.WARNING:
        return "warning"
    return "info" if number >= logging.INFO else "debug"


class LogFileHandler(RotatingFileHandler):
    """Keeps appending if rotation fails, as it does on Windows while the file is being read."""

    def doRollover(self) -> None:  # noqa: N802
        try:
            super().doRollover()
            self.maxBytes = FILE_BYTES_MAX
        except OSError:
            self.maxBytes += FILE_BYTES_MAX


@contextmanager
def logging_to(path: Path, *, console: int | None) -> Iterator[None]:
    """Log everything to the file, and from level `console` upwards to the terminal unless that is None."""
    logging.raiseExceptions = False  # a full disk must not fill the terminal
    file = LogFileHandler(path, "a", FILE_BYTES_MAX, FILES_KEPT, encoding="utf-8", delay=True)
    file.setFormatter(EscapingFormatter(FORMAT))
    logger.addHandler(file)
    logger.addHandler(EventHandler())
    logger.setLevel(logging.DEBUG)
    logger.propagate = False
    if console is not None:
        terminal = logging.StreamHandler(sys.stderr)
        terminal.setFormatter(ConsoleFormatter("%(asctime)s %(message)s", "%H:%M:%S"))
        terminal.setLevel(console)
        terminal.addFilter(_is_news)
        logger.addHandler(terminal)
    try:
        yield
    finally:
        for handler in list(logger.handlers):
            logger.removeHandler(handler)
            with suppress(OSError):  # the disk is full
                handler.close()


SENTENCES: Mapping[str, tuple[str, ...]] = {
    "restore_lapsed": ("the founder's order to restore a snapshot is too old, and is not carried out",),
    "peer_up": ("{peer} is connected",),
    "peer_down": ("{peer} disconnected: {reason}",),
    "peer_charged": ("{peer} broke a rule: {offence}",),
    "banned": ("{peer} is banned",),
    "pardoned": ("{peer} is no longer banned",),
    "members_expired": ("forgot {count} members after a long absence",),
    "identity_used_elsewhere": ("another computer is using this node's identity",),
    "trainer_ready": ("the trainer is ready: {parameters} parameters, step {step}",),
    "trainer_stopped": ("{reason}",),
    "trainer_lost": ("the trainer exited: {reason}",),
    "confirmed": ("{peer} has confirmed the work that nobody had checked",),
    "spot_checked": ("spot-checked other members' work: {scores}",),
    "saved": ("saved step {step}",),
    "tested": ("on test data: loss {loss}, accuracy {accuracy}",),
    "thinned": ("out of disk space: deleted {count} older sets of weights kept for peers",),
    "paused": ("paused: {reason}",),
    "resumed": ("resumed",),
    "summarised": ("summarised {examples} of your {kind}",),
    "solved": (
        "solved the head; members in it: {members}; on your held-out data: loss {loss}, accuracy {accuracy}",
    ),
    "reopened": ("the members' results or summaries have changed: looking at them again",),
    "called_over": ("{peer} cannot believe the work in the weights here: looking at its own",),
    "took_result": ("the result is the weights of {from}: loss {loss}",),
    "refused_result": ("refused the result of {peer}, which is clearly worse or could not be downloaded",),
    "finished": ("finished: {reason}",),
    "diverged": ("training diverged at step {step}",),
    "rate_too_high": ("{hint}",),
    "race_tried": (
        "heat {heat}: {lr_scale} times the given learning rate reached a loss of {loss}",
        "heat {heat}: {lr_scale} times the given learning rate diverged",
    ),
    "race_led": ("heat {heat}: {peer} leads, with {lr_scale} times the given learning rate",),
    "race_refused": ("the race goes on without {peer}: {reason}",),
    "race_ended": ("the race chose {lr_scale} times the given learning rate at step {step} ({how})",),
    "fixed_interval": (
        "because of {settings}, exchanges come every {steps} steps, ignore the budget and do not discount "
        "stale weights",
    ),
    "learn_failed": ("{what} failed: {reason}",),
    "fetch_failed": ("could not fetch weights: {reason}",),
    "exchange_failed": ("the exchange with {peer} failed: {reason}",),
    "averaged": ("averaged with {peer}: loss {loss}", "averaged across {peers} peers: loss {loss}"),
    "refused": ("rejected {peer}'s weights: loss {mixed}", "rejected an average: loss {loss}, was {before}"),
    "caught_up": (
        "caught up with the swarm: loss {loss}, was {before}",
        "took the shared weights of round {round} from {from}",
    ),
    "left_history": ("left the swarm's rounds to catch up anew: {reason}",),
    "refused_round": (
        "refused a round that {leader} led: a mean was {mean}",
        "stopped following {leader}: {reason}",
    ),
    "refused_snapshot": ("refused the shared weights of {leader}: {reason}",),
    "overruled": ("{peer}, whom the founder trusts, has refused the history of {leader}",),
    "found_spoilt": ("the shared weights are spoilt, with a loss of {loss}", "the shared weights are spoilt"),
    "rolled_back": (
        "rolled the model back by {steps} steps, because {peer} found it spoilt",
        "restored the snapshot that the founder chose, and gave up {steps} steps",
    ),
    "rollback_declined": ("{peer} finds the model spoilt; training goes on, and a snapshot is kept",),
    "kept_snapshot": ("kept a snapshot of round {round}, with a loss of {loss}",),
    "probation_began": ("the loss has risen to {loss}, so this computer trains apart until it is steady",),
    "probation_ended": ("no longer training apart",),
    "gpu_stopped": ("stopped training: {reason}",),
    "trial_failed": ("this computer's steps have raised the loss again, so it stays apart",),
    "gpu_passed": ("the GPU has passed its test, so training goes on",),
    "rate_raised": ("raised the learning rate to {lr_scale} times the swarm's",),
    "lost_work": ("{steps} steps that were in this computer's weights are not in the model",),
    "resting": ("left the rounds for a while: {reason}",),
    "handing_over": ("handing over the latest work",),
    "handed_over": ("the latest work is safe on another computer",),
    "not_handed_over": ("the latest work has not reached another computer",),
    "wrong_mean": ("{peer} sent a wrong mean in round {round}",),
    "checked": ("checked {peer}'s weights: loss {loss}, claimed {claimed}",),
    "target_reached": ("reached the target: loss {loss}",),
    "restarted": ("restarted ({how}) at step {step}",),
    "result": ("found a better result, with the weights of {from}: loss {loss}",),
    "adopted": (
        "restarted from {from}'s weights: loss {loss}, with {lr_scale} times the given learning rate",
        "adopted {from}'s weights: loss {loss}",
    ),
    "moved": ("moved through the mean of {from}'s chain: loss {loss}, was {before}",),
    "chain_met": ("met the chain of {from}, {hop} hops long",),
    "round": ("round {round} closed: {participants} took part",),
    "joined": ("round {round} assembled from {parts} parts",),
    "shared": ("round {round}: the shared weights are {hash:.8}",),
    "round_empty": ("round {round} produced no update",),
    "round_lost": ("round {round} was lost",),
    "ring_failed": ("all-reduce failed: {reason}",),
    "line_ended": ("the pipeline stopped: {reason}",),
}
"""Templates by event name. The first one whose fields are all present is used."""


def sentence(note: Note, name_of: Callable[[str], str]) -> str:
    """Format a note for the user, falling back to its name and fields.

    `name_of` maps an id prefix to a peer's name. The result may contain untrusted text.
    """
    fields = {name: _format_field(name, value, name_of) for name, value in note.fields.items()}
    for template in SENTENCES.get(note.event, ()):
        try:
            return template.format_map(fields)
        except KeyError:
            continue
    details = ", ".join(f"{name.replace('_', ' ')} {value}" for name, value in fields.items())
    return f"{note.event.replace('_', ' ')}{f': {details}' if details else ''}"


def _format_field(name: str, value: Any, name_of: Callable[[str], str]) -> str:
    if name in PEER_FIELDS and isinstance(value, str):
        return name_of(value) if value else "no peer"
    if isinstance(value, float):
        return percent(value) if name == "accuracy" else number(value)
    text = ", ".join(map(str, value)) if isinstance(value, list | tuple) else str(value)
    return with_names(text, name_of)


def describe(note: Note) -> str:
    """Format a note for the log file, with searchable names and fields."""
    fields = " ".join(f"{name}={_plain(value)}" for name, value in note.fields.items())
    return f"{note.event} {fields}".rstrip()


def _plain(value: object) -> str:
    if isinstance(value, float):
        return f"{value:.6g}"
    if isinstance(value, bytes):
        return short(PeerId(value))
    text = str(value)
    return repr(text) if " " in text else text
