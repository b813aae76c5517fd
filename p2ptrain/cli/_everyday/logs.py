"""`logs` and `history`: the daemon's log and its recorded training metrics."""

import contextlib
import csv
import re
import sys
import time
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
from pathlib import Path

import click
import msgspec

from p2ptrain._operations.home import find_swarm
from p2ptrain.cli._common.context import pass_home
from p2ptrain.cli._common.options import NATURAL
from p2ptrain.cli._common.output import json_option, say, table, write_json
from p2ptrain.cli._common.progress import POLL_INTERVAL_S, status_line_hidden
from p2ptrain.control.api import SCHEMA, Point, Turn
from p2ptrain.control.formatting import evenly_spaced, human_bytes, number, percent
from p2ptrain.daemon.storage.home import Home
from p2ptrain.protocol.errors import P2PTrainError

HISTORY_ROWS = 20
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
        except (FileNotFoundError, PermissionError):  # it is being rotated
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


@click.command(epilog="\b\nExamples:\n  p2ptrain history\n  p2ptrain history --csv | head")
@click.argument("swarm", required=False)
@click.option("--csv", "as_csv", is_flag=True, help="Write all points as comma-separated values.")
@json_option
@pass_home
def history(home: Home, swarm: str | None, as_csv: bool, json_file: str | None) -> None:
    """Show the training history of SWARM (default: the one joined last): loss, traffic, peers, lineage."""
    from p2ptrain.daemon.storage.history import read, read_turns

    folder = find_swarm(home, swarm)
    points, turns = read(folder.path), read_turns(folder.path)
    if json_file is not None:
        write_json({"swarm": folder.swarm.hex(), "points": points, "turns": turns}, json_file)
    elif as_csv:
        writer = csv.writer(sys.stdout, lineterminator="\n")
        writer.writerow(Point.__struct_fields__)
        writer.writerows(map(msgspec.structs.astuple, points))
    else:
        click.echo(format_history(points))
        if points and points[-1].test_loss is not None:
            last = points[-1]
            click.echo(f"result: loss {number(last.test_loss)}, {percent(last.test_accuracy)} on test data")
        say("LOSS and ACCURACY are on held-out data, shown when new; ↑, ↓ and ROUNDS reset at each start")
        if turns:
            click.echo(f"\nlineage of the local weights\n{format_lineage(turns[-HISTORY_ROWS:])}")


def format_history(points: list[Point]) -> str:
    """Format evenly spaced points as a table, always including the last.

    An evaluation is shown only once, because later rows have different weights.
    """
    rows = [["TIME (UTC)", "STATE", "STEP", "TRAINING", "LOSS", "ACCURACY", "↑", "↓", "PEERS", "ROUNDS"]]
    previous: int | None = None
    for point in evenly_spaced(points, HISTORY_ROWS):
        is_new = point.measured_step is None or point.measured_step != previous
        previous = point.measured_step
        rows.append(
            [
                f"{datetime.fromtimestamp(point.time, UTC):%Y-%m-%d %H:%M:%S}",
                point.state,
                str(point.step),
                number(point.train_loss),
                number(point.loss) if is_new else "",
                percent(point.accuracy) if is_new else "",
                human_bytes(point.bytes_sent),
                human_bytes(point.bytes_received),
                str(point.peers),
                str(point.rounds),
            ]
        )
    return table(rows, right="  rrrrrrrr")


def format_lineage(turns: list[Turn]) -> str:
    """Format the lineage of the local weights as a table."""
    rows = [
        [
            f"{datetime.fromtimestamp(turn.time, UTC):%Y-%m-%d %H:%M:%S}",
            str(turn.step),
            f"{turn.event} {turn.how}".rstrip(),
            turn.parents or "—",
            number(turn.loss),
        ]
        for turn in turns
    ]
    return table([["TIME (UTC)", "STEP", "EVENT", "FROM", "LOSS"], *rows], right=" r  r")
