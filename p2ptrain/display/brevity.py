"""Whether a person at a terminal is told only what they need next, and how lines fit that terminal.

An everyday command turns this on, unless it has `--verbose` or a pipe. The processes that it starts inherit
it. Warnings, and whatever was left out of the user's files, are never details.
"""

import os
import re
import sys
import textwrap

VARIABLE = "P2PTRAIN_BRIEF"

MORE = "`--verbose` shows all of it"

WIDTH_MIN = 40

_COMMAND = re.compile(r"`[^`]*`|(?:^|(?<=: )|(?<=  ))(?:p2ptrain|uv|pip|python3?|sudo) (?!.*[,;] ).*$")
"""A line break in a command would spoil it for copying."""

_LABEL = re.compile(r"  \S.{0,13}? {2,}(?=\S)| *")

_GLUE = "\0"

_said: set[str] = set()


def is_on() -> bool:
    return bool(os.environ.get(VARIABLE))


def turn(on: bool) -> None:
    _said.clear()
    if on:
        os.environ[VARIABLE] = "1"
    else:
        os.environ.pop(VARIABLE, None)


def with_more(question: str) -> str:
    """Add to a question how to see all that it is about."""
    return f"{question} ({MORE})" if is_on() else question


def is_repeated(line: str) -> bool:
    """Return whether a brief command has said this of the files. Several steps each read them anew."""
    was_said = line.strip() in _said
    if is_on():
        _said.add(line.strip())
    return was_said


def fitted(line: str) -> str:
    """Wrap a line at words if stderr is a terminal."""
    try:
        return wrapped(line, os.get_terminal_size(sys.stderr.fileno()).columns)
    except AttributeError, OSError, ValueError:  # a pipe, or pythonw on Windows
        return line


def wrapped(line: str, width: int) -> str:
    """Wrap a line at words, so that its text stays beside its label. Commands stay whole."""
    if width < WIDTH_MIN or len(line) <= width:
        return line
    label = _LABEL.match(line)
    start = label[0] if label else ""
    rest = _COMMAND.sub(lambda found: found[0].replace(" ", _GLUE), line[len(start) :])
    rows = textwrap.wrap(
        rest,
        width,
        initial_indent=start,
        subsequent_indent=" " * (len(start) or 2),
        break_long_words=False,
        break_on_hyphens=False,
    )
    return "\n".join(rows).replace(_GLUE, " ")
