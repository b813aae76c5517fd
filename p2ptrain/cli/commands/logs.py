"""`logs`: the daemon's log."""

import contextlib
import re
import time
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
from pathlib import Path

import click
import msgspec

from p2ptrain.cli.common.context import pass_home
from p2ptrain.cli.common.options import NATURAL
from p2ptrain.cli.common.progress import status_line_hidden
from p2ptrain.control.api import SCHEMA
from p2ptrain.home.home import Home
from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.system.polling import POLL_INTERVAL_S

LEVELS = ("debug", "info", "warning", "error")
LOG_LINE = re.compile(r"(\d{4}-\d\d-\d\d \d\d:\d\d:\d\d,\d{3}) (\w+) +(.*)", re.DOTALL)
"""See `FORMAT` in `daemon/reporting/logs.py`."""


@click.command(
    epilog="\b\nExamples:\n  p2ptrain logs -n 50\n  p2ptrain logs --level warning\n  p2ptrain logs -f"
)
@click.option("-f", "--follow", is_flag=True, help="Keep printing new lines.")
@click.option("-n", "count", type=NATURAL, default=200, show_default=True, help="Number of lines to show.")
@click.option("--level", type=click.Choice(LEVELS), default="debug", help="Lowest level to show.")
@click.option("--json", "as_json", is_flag=True, help="Write one JSON object per line.")
@pass_home
def logs(home: Home, follow: bool, count: int, level: str, as_json: bool) -> None:
    """Show the daemon's log."""
    path = home.log
    if not path.exists():
        raise P2PTrainError(f"there is no log at {path} yet", "run `p2ptrain start` first")
    write = _json if as_json else str
    entries = list(_entries(path.read_text(encoding="utf-8", errors="replace").splitlines(), level))
    for line in entries[max(0, len(entries) - count) :]:
        click.echo(write(line))
    if follow:
        with status_line_hidden(), contextlib.suppress(KeyboardInterrupt):
            for line in _entries(_follow(path), level):
                click.echo(write(line))


def _entries(lines: Iterable[str], level: str) -> Iterator[str]:
    """Yield the lines at or above a level. A traceback stays with its log entry."""
    minimum, keep = LEVELS.index(level), True
    for line in lines:
        if head := LOG_LINE.match(line):
            name = head[2].lower()
            keep = name not in LEVELS or LEVELS.index(name) >= minimum
        if keep:
            yield line


def _follow(path: Path) -> Iterator[str]:
    """Yield new lines as they are written, across log rotations."""
    end = path.stat().st_size
    while True:
        try:
            with path.open("rb") as file:  # only briefly, because Windows cannot rotate an open file
                end = end if path.stat().st_size >= end else 0
                file.seek(end)
                lines = [line for line in file if line.endswith(b"\n")]
        except FileNotFoundError, PermissionError:  # it is being rotated
            end, lines = 0, []
        end += sum(map(len, lines))
        yield from (line.decode("utf-8", "replace").rstrip("\r\n") for line in lines)
        time.sleep(POLL_INTERVAL_S)


def _json(line: str) -> str:
    entry = {"schema": SCHEMA, "time": None, "level": "", "text": line}
    if head := LOG_LINE.match(line):
        at = datetime.strptime(head[1], "%Y-%m-%d %H:%M:%S,%f").astimezone(UTC)
        entry |= {"time": at.isoformat(), "level": head[2].lower(), "text": head[3]}
    return msgspec.json.encode(entry).decode()
