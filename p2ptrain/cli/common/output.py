"""Output, errors and exit codes.

Results go to stdout and everything else to stderr. An error is a message and a fix, never a traceback.
"""

import errno
import os
import sys
import tempfile
import textwrap
import traceback
from collections.abc import Callable
from enum import IntEnum
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
import msgspec

from p2ptrain import __version__
from p2ptrain.cli.common import streams, subject
from p2ptrain.control.api import SCHEMA
from p2ptrain.display import brevity
from p2ptrain.operations.frontend import LINE_CHARS_MAX
from p2ptrain.operations.tasks.loading import as_users_mistake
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

if TYPE_CHECKING:
    from p2ptrain.operations.outputs.guard import Outputs
    from p2ptrain.operations.outputs.origin import Origin

COLOURS = {"ok": 74, "warning": 227, "failure": 166}
"""ANSI 256-colour codes that stay distinct with red-green colour blindness (Machado's model)."""

WRAP_WIDTH_MAX = 120

INTERNAL_ERROR = "internal error"

DISK_FULL = (errno.ENOSPC, errno.EDQUOT)
FORBIDDEN = (errno.EACCES, errno.EPERM, errno.EROFS)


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
    Exit.OK: "success",
    Exit.FAILED: "failure; see the error message",
    Exit.USAGE: "invalid usage or setting",
    Exit.NOT_RUNNING: "the daemon is not running",
    Exit.REFUSED: "refused: invalid invite, or no permission",
    Exit.UNHEALTHY: "the daemon is running but unhealthy",
    Exit.UNREACHABLE: "no peer could be reached",
    Exit.INTERRUPTED: "interrupted, or declined at a prompt",
}
"""Shown by `p2ptrain help exit-codes`."""

QUIET, OUTPUTS, JSON_FILE = "p2ptrain.quiet", "p2ptrain.outputs", "p2ptrain.json_file"
"""Keys in click's `Context.meta`."""


def exit_code(error: P2PTrainError) -> Exit:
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


def outputs(origin: Origin | None = None) -> Outputs:
    """Return the files of the running command. Unless told otherwise, they are of the swarm that it found."""
    from p2ptrain.operations.outputs.guard import Outputs
    from p2ptrain.operations.outputs.origin import Origin

    context = click.get_current_context()
    found: Outputs = context.meta.setdefault(OUTPUTS, Outputs(context.command_path.partition(" ")[2]))
    if origin is not None:
        found.origin = origin
    elif not found.origin.key and (folder := subject.current()):
        found.origin = Origin.of_swarm(folder)
    return found


def check_json_file() -> None:
    """Raise unless the file of `--json`, if any, may be written."""
    context = click.get_current_context(silent=True)
    if context is not None and JSON_FILE in context.meta:
        from p2ptrain.operations.outputs import likeness

        outputs().check(context.meta[JSON_FILE], likeness.any_json)


def _note_json_file(context: click.Context, _: click.Parameter, json_file: str | None) -> str | None:
    if json_file not in (None, "-") and not context.resilient_parsing:
        context.meta[JSON_FILE] = Path(json_file)
        check_json_file()
    return json_file


json_option = click.option(
    "--json",
    "json_file",
    is_flag=False,
    flag_value="-",
    default=None,
    callback=_note_json_file,
    metavar="[FILE]",
    help="Write the result as JSON to stdout or FILE.",
)


def write_json(value: Any, json_file: str) -> None:
    """Write a result to a file, or to stdout for `-`. Within one `schema`, keys are only ever added."""
    document = {"schema": SCHEMA, **msgspec.to_builtins(value)}
    data = msgspec.json.format(msgspec.json.encode(document), indent=2) + b"\n"
    if json_file == "-":
        sys.stdout.write(data.decode())
        return
    from p2ptrain.operations.outputs import likeness

    outputs().check(file := Path(json_file), likeness.json_like(document))
    with outputs().writing(file):
        file.write_bytes(data)


def print_result(value: Any, text: str, json_file: str | None, *, is_costly: bool = False) -> None:
    """Print a result as text, or write it as JSON. A costly one is still printed if JSON goes to a file."""
    if json_file is None or (is_costly and json_file != "-"):
        click.echo(text)
    if json_file is not None:
        write_json(value, json_file)


def is_quiet() -> bool:
    context = click.get_current_context(silent=True)
    return context is not None and bool(context.meta.get(QUIET))


def is_live() -> bool:
    """Return whether stderr is a terminal. Under pythonw on Windows there is no stderr."""
    return sys.stderr is not None and sys.stderr.isatty()


def say(text: str) -> None:
    """Print a note to stderr, unless `--quiet` was given."""
    if not is_quiet():
        warn(text)


def detail(text: str) -> None:
    """Print a note that a person at a terminal can do without, unless they gave `--verbose`."""
    if not brevity.is_on():
        say(text)


def print_for_reading(text: str) -> None:
    """Print a result, which a brief command wraps at words."""
    click.echo("\n".join(map(brevity.fitted, text.split("\n"))) if brevity.is_on() else text)


def be_brief() -> None:
    """Leave out the details for the rest of this command, even in a pipe."""
    brevity.turn(on=True)
    click.get_current_context().call_on_close(partial(brevity.turn, on=False))


def _choose_brevity(_: click.Context, __: click.Parameter, is_verbose: bool) -> bool:
    brevity.turn(not is_verbose and is_live() and sys.stdout is not None and sys.stdout.isatty())
    return is_verbose


def verbose_option[Command: Callable[..., Any]](
    *, is_passed: bool = False, also: str = ""
) -> Callable[[Command], Command]:
    """Make a command brief in a terminal, and give it `--verbose`."""
    return click.option(
        "-v",
        "--verbose",
        is_flag=True,
        expose_value=is_passed,
        callback=_choose_brevity,
        help=f"Print all details{also}.",
    )


def warn(text: str) -> None:
    """Print to stderr even with `--quiet`. The text is sanitised, since peers may control parts of it."""
    lines = (brevity.fitted(clean(line, LINE_CHARS_MAX)) for line in text.splitlines())
    click.echo("\n".join(lines), err=True)


def confirm(question: str, yes: bool) -> None:
    """Ask for confirmation unless `--yes` was given.

    Raises:
        click.Abort: the user declined.
        ConfigError: there is no terminal.
    """
    if yes:
        return
    if not sys.stdin.isatty():
        raise ConfigError("cannot ask for confirmation without a terminal", "add --yes if you are sure")
    click.confirm(question, abort=True, err=True)


def paint(glyph: str, state: str) -> str:
    """Colour a symbol. click strips the colour outside terminals and when NO_COLOR is set."""
    return click.style(glyph, fg=COLOURS[state])


def wrap(text: str, prefix: str, width: int) -> list[str]:
    """Sanitise and wrap text after a prefix, with a hanging indent. Words and options are never split."""
    return textwrap.wrap(
        clean(text, LINE_CHARS_MAX),
        width,
        initial_indent=prefix,
        subsequent_indent=" " * len(prefix),
        break_long_words=False,
        break_on_hyphens=False,
    )


def report_error(error: BaseException) -> int:
    """Print an error and return its exit code."""
    if isinstance(error, ModuleNotFoundError):
        from p2ptrain.system import server_install

        if server_install.is_server_install():
            error = server_install.missing_library(str(error.name))
    match error:
        case click.ClickException():
            context = isinstance(error, click.UsageError) and error.ctx
            print_error(error.format_message(), f"see `{context.command_path} --help`" if context else "")
            return error.exit_code
        case click.Abort() | KeyboardInterrupt():  # click turns Ctrl+C into an Abort with a cause
            was_asked = isinstance(error, click.Abort) and error.__cause__ is None
            warn("nothing was done" if was_asked else "interrupted")
            return Exit.INTERRUPTED
        case BrokenPipeError():  # `p2ptrain logs | head`
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
            return Exit.OK
        case P2PTrainError():
            print_error(subject.named_in(error.message), error.hint)
            return exit_code(error)
        case OSError() if error.errno in DISK_FULL:
            from p2ptrain.system import full_disk

            return report_error(full_disk.located(error, streams.named_home()))
        case OSError() if error.errno in FORBIDDEN:
            print_error(f"access denied{_where(error)}: {error.strerror}", "use --home for another folder")
        case _ if mistake := as_users_mistake(error):
            return report_error(mistake)
        case _:
            cause = traceback.format_exception_only(error)[-1].strip()
            print_error(f"{INTERNAL_ERROR}: {cause}", f"please report this bug with {_save_traceback(error)}")
    return Exit.FAILED


def print_error(message: str, hint: str) -> None:
    warn(f"error: {message}")
    if hint:
        warn(f"  fix: {hint}")


def _where(error: OSError) -> str:
    return f" ({error.filename})" if error.filename else ""


def _save_traceback(error: BaseException) -> str:
    """Write the traceback to a private file and return its name, or return the text if that fails."""
    text = f"p2ptrain {__version__}, Python {sys.version}\n{''.join(traceback.format_exception(error))}"
    try:
        descriptor, name = tempfile.mkstemp(prefix="p2ptrain-error-", suffix=".txt")
        os.close(descriptor)
        Path(name).write_text(text, encoding="utf-8", errors="backslashreplace")
    except OSError:
        return f"these lines:\n{text}"
    return name
