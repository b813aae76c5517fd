"""What a command says when it fails: a sentence, and what to do. Nobody is shown a traceback.

How commands speak: data to stdout, everything else to stderr, and exit codes that scripts rely on.
"""

import errno
import os
import sys
import tempfile
import traceback
from enum import IntEnum
from pathlib import Path
from typing import Any
from unicodedata import east_asian_width

import click
import msgspec

from p2ptrain import __version__
from p2ptrain.control.api import SCHEMA
from p2ptrain.control.formatting import human_bytes as human_bytes
from p2ptrain.control.formatting import human_seconds as human_seconds
from p2ptrain.control.formatting import lasting as lasting
from p2ptrain.control.formatting import number as number
from p2ptrain.control.formatting import percent as percent
from p2ptrain.protocol.errors import (
    ConfigError,
    InviteError,
    ManifestError,
    NoAnswerError,
    NotRunningError,
    P2PTrainError,
    RefusedError,
    UnreachableError,
)
from p2ptrain.protocol.types import clean

COLOURS = {"ok": 74, "warning": 227, "failure": 166}
"""Of the 256 of terminals; people who see no red or no green tell them apart (Machado's model)."""

LINE_CHARS_MAX = 2000
"""Nobody reads longer lines."""


class Exit(IntEnum):
    """Exit codes: scripts rely on them."""

    OK = 0
    FAILED = 1
    USAGE = 2
    NOT_RUNNING = 3
    REFUSED = 4
    UNHEALTHY = 5
    UNREACHABLE = 6
    INTERRUPTED = 130


EXIT_CODES = {
    Exit.OK: "done",
    Exit.FAILED: "failed; the message says why",
    Exit.USAGE: "wrong use, or a setting that cannot be",
    Exit.NOT_RUNNING: "the daemon does not run",
    Exit.REFUSED: "refused: an invite that admits nobody, or no permission",
    Exit.UNHEALTHY: "the daemon runs, but is in trouble",
    Exit.UNREACHABLE: "nobody answered",
    Exit.INTERRUPTED: "interrupted, or the answer was no",
}
"""`p2ptrain help exit-codes` shows them."""

QUIET = "p2ptrain.quiet"
"""Said by `-q`, and kept where click keeps what all parts of a command line share."""


def exit_code(error: P2PTrainError) -> Exit:
    """Return the code that an error ends a command with."""
    match error:
        case NotRunningError():
            return Exit.NOT_RUNNING
        case NoAnswerError():
            return Exit.UNHEALTHY
        case RefusedError() | InviteError():
            return Exit.REFUSED
        case UnreachableError():
            return Exit.UNREACHABLE
        case ConfigError() | ManifestError():
            return Exit.USAGE
        case _:
            return Exit.FAILED


def demand_place(file: Path) -> None:
    """Find out before minutes of work whether their result can be kept.

    Raises:
        ConfigError: it cannot.
    """
    if not file.parent.is_dir():
        raise ConfigError(f"{file} cannot be written: its folder is not there")
    if file.is_dir() or not os.access(file if file.exists() else file.parent, os.W_OK):
        raise ConfigError(f"{file} cannot be written here", "go to a folder of yours, or name a file in one")


def _placed(_: click.Context, __: click.Parameter, json_file: str | None) -> str | None:
    if json_file not in (None, "-"):
        demand_place(Path(json_file))
    return json_file


def json_option(command: Any) -> Any:
    """Add `--json [FILE]`: the answer for programs, to stdout or into a file."""
    return click.option(
        "--json",
        "json_file",
        is_flag=False,
        flag_value="-",
        default=None,
        callback=_placed,
        metavar="[FILE]",
        help="Write the answer as JSON, to stdout or into FILE.",
    )(command)


def write_json(value: Any, json_file: str) -> None:
    """Write an answer for programs. Its keys are only ever added to as long as `schema` stays.

    Raises:
        ConfigError: the file cannot be written.
    """
    answer = {"schema": SCHEMA, **msgspec.to_builtins(value)}
    data = msgspec.json.format(msgspec.json.encode(answer), indent=2) + b"\n"
    if json_file == "-":
        sys.stdout.write(data.decode())
        return
    try:
        Path(json_file).write_bytes(data)
    except OSError as error:
        raise ConfigError(f"{json_file} cannot be written: {error.strerror}") from None


def is_quiet() -> bool:
    """Whether `-q` was given."""
    context = click.get_current_context(silent=True)
    return context is not None and bool(context.meta.get(QUIET))


def is_live() -> bool:
    """Whether a person may be watching what is said, in a terminal; Windows has a Python without."""
    return sys.stderr is not None and sys.stderr.isatty()


def say(text: str) -> None:
    """Tell a person something that is not the answer, unless `-q` was given."""
    if not is_quiet():
        warn(text)


def warn(text: str) -> None:
    """Tell a person what is wrong; part of it may be others' words."""
    click.echo("\n".join(clean(line, LINE_CHARS_MAX) for line in text.splitlines()), err=True)


def ask(question: str, yes: bool) -> None:
    """Let a person agree, if there is one.

    Raises:
        click.Abort: the answer was no.
        ConfigError: nobody can be asked, and `--yes` was not given.
    """
    if yes:
        return
    if not sys.stdin.isatty():
        raise ConfigError("nobody is here to be asked", "say --yes, if you are sure")
    click.confirm(question, abort=True, err=True)


def paint(glyph: str, state: str) -> str:
    """Colour a sign; only terminals are sent the colour, and none where NO_COLOR is set."""
    return click.style(glyph, fg=COLOURS[state])


def table(rows: list[list[str]], right: str = "") -> str:
    """Align columns; the first row is the head. `right` holds an `r` for each column that ends flush."""
    rows = [[clean(cell, LINE_CHARS_MAX) for cell in row] for row in rows]
    widths = [max(map(_columns, column)) for column in zip(*rows, strict=True)]
    lines = []
    for row in rows:
        cells = []
        for index, (cell, width) in enumerate(zip(row, widths, strict=True)):
            space = " " * (width - _columns(cell))
            cells.append(space + cell if right[index : index + 1] == "r" else cell + space)
        lines.append("  ".join(cells).rstrip())
    return "\n".join(lines)


def _columns(text: str) -> int:
    """Return the width of a text in a terminal, where letters of East Asia and pictures take two places."""
    return sum(2 if east_asian_width(letter) in "WF" else 1 for letter in text)


FULL = (errno.ENOSPC, errno.EDQUOT)
FORBIDDEN = (errno.EACCES, errno.EPERM, errno.EROFS)


def explain(error: BaseException) -> int:
    """Say what went wrong, and return the exit code."""
    match error:
        case click.ClickException():
            known = isinstance(error, click.UsageError) and error.ctx
            _tell(error.format_message(), f"see `{known.command_path} --help`" if known else "")
            return error.exit_code
        case click.Abort() | KeyboardInterrupt():  # click makes the first of the second, with a cause
            was_asked = isinstance(error, click.Abort) and error.__cause__ is None
            warn("nothing was done" if was_asked else "interrupted")
            return Exit.INTERRUPTED
        case BrokenPipeError():  # `p2ptrain logs | head`
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
            return Exit.OK
        case P2PTrainError():
            _tell(error.message, error.hint)
            return exit_code(error)
        case OSError() if error.errno in FULL:
            _tell(f"the disk is full{_where(error)}", "free some space, or choose another folder with --home")
        case OSError() if error.errno in FORBIDDEN:
            _tell(f"not allowed{_where(error)}: {error.strerror}", "choose another folder with --home")
        case _:
            _tell(f"a mistake in p2ptrain: {_last_line(error)}", f"please report it with {_keep(error)}")
    return Exit.FAILED


def _tell(message: str, hint: str) -> None:
    warn(f"error: {message}")
    if hint:
        warn(f"  fix: {hint}")


def _where(error: OSError) -> str:
    return f" ({error.filename})" if error.filename else ""


def _last_line(error: BaseException) -> str:
    return traceback.format_exception_only(error)[-1].strip()


def _keep(error: BaseException) -> str:
    """Write all that a programmer needs into a file that only the owner reads, and return its name."""
    text = f"p2ptrain {__version__}, Python {sys.version}\n{''.join(traceback.format_exception(error))}"
    try:
        number, name = tempfile.mkstemp(prefix="p2ptrain-mistake-", suffix=".txt")
        os.close(number)
        Path(name).write_text(text, encoding="utf-8", errors="backslashreplace")
    except OSError:
        return f"these lines:\n{text}"
    return name
