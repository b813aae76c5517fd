"""`logs`: what the daemon said, for people and for programs.

`history`: what a daemon measured over time, for people, for tables and for programs.
"""

import contextlib
import csv
import re
import sys
import time
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING

import click
import msgspec

from p2ptrain.cli.context import find_swarm
from p2ptrain.cli.main import home_option
from p2ptrain.cli.options import NATURAL
from p2ptrain.cli.output import human_bytes, json_option, number, percent, say, table, write_json
from p2ptrain.cli.progress import others_speak
from p2ptrain.control.api import SCHEMA
from p2ptrain.protocol.errors import P2PTrainError

if TYPE_CHECKING:
    from p2ptrain.control.api import Point, Turn

ROWS = 20
"""People see that many moments, evenly chosen."""


@click.command(epilog="\b\nExamples:\n  p2ptrain history\n  p2ptrain history --csv | head")
@click.argument("swarm", required=False)
@click.option("--csv", "as_csv", is_flag=True, help="Write all points as comma-separated values.")
@json_option
@home_option
@click.pass_obj
def history(home: str | None, swarm: str | None, as_csv: bool, json_file: str | None) -> None:
    """Show how training in SWARM, or in the one joined last, went on: losses, bytes, peers, descent."""
    from p2ptrain.control.api import Point
    from p2ptrain.daemon.history import read, read_turns

    folder = find_swarm(home, swarm)
    points, turns = read(folder.path), read_turns(folder.path)
    if json_file is not None:
        write_json({"swarm": folder.swarm.hex(), "points": points, "turns": turns}, json_file)
    elif as_csv:
        writer = csv.writer(sys.stdout, lineterminator="\n")
        writer.writerow(Point.__struct_fields__)
        writer.writerows(
            ["" if value is None else value for value in msgspec.structs.astuple(p)] for p in points
        )
    else:
        click.echo(show(points))
        if points and points[-1].test_loss is not None:
            last = points[-1]
            click.echo(f"result: loss {number(last.test_loss)}, {percent(last.test_accuracy)} on test data")
        say("LOSS and ACCURACY: on held-out data, where measured anew; ↑, ↓ and ROUNDS: since each start")
        if turns:
            click.echo(f"\nwhere the own weights come from\n{show_turns(turns[-ROWS:])}")


def show(points: "list[Point]") -> str:
    """Write some of the points for people; the last one is always among them.

    A loss that was measured before the row above is left out: it is not of these weights.
    """
    last = len(points) - 1
    places = sorted({round(last * at / max(1, ROWS - 1)) for at in range(ROWS)}) if points else []
    rows = [["TIME (UTC)", "STATE", "STEP", "TRAINING", "LOSS", "ACCURACY", "↑", "↓", "PEERS", "ROUNDS"]]
    before: int | None = None
    for point in (points[place] for place in places):
        is_new = point.measured_step is None or point.measured_step != before
        before = point.measured_step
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


def show_turns(turns: "list[Turn]") -> str:
    """Write from whom the own weights descend."""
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
    return table([["TIME (UTC)", "STEP", "WHAT", "FROM", "LOSS"], *rows], right=" r  r")


LOOK_EVERY_S = 0.1
LEVELS = ("debug", "info", "warning", "error")
HEAD = re.compile(r"(\d{4}-\d\d-\d\d \d\d:\d\d:\d\d,\d{3}) (\w+) +(.*)", re.DOTALL)
"""See `FORMAT` in `daemon/logs.py`."""


@click.command(
    epilog="\b\nExamples:\n  p2ptrain logs -n 50\n  p2ptrain logs --level warning\n  p2ptrain logs -f"
)
@click.option("-f", "--follow", is_flag=True, help="Go on as it grows.")
@click.option("-n", "count", type=NATURAL, default=200, show_default=True, help="Lines from the end.")
@click.option("--level", type=click.Choice(LEVELS), default="debug", help="Only what matters so much.")
@click.option("--json", "as_json", is_flag=True, help="Write one JSON object a line.")
@home_option
@click.pass_obj
def logs(home: str | None, follow: bool, count: int, level: str, as_json: bool) -> None:
    """Show what the daemon said."""
    from p2ptrain.daemon.home import find_home

    path = find_home(home).log
    if not path.exists():
        raise P2PTrainError(f"there is no log at {path} yet", "`p2ptrain start` begins one")
    write = _json if as_json else str
    entries = list(_entries(path.read_text(encoding="utf-8", errors="replace").splitlines(), level))
    for line in entries[max(0, len(entries) - count) :]:
        click.echo(write(line))
    if follow:
        with others_speak(), contextlib.suppress(KeyboardInterrupt):
            for line in _entries(_grown(path), level):
                click.echo(write(line))


def _entries(lines: Iterable[str], level: str) -> Iterator[str]:
    """Keep the lines of this level and above; those of a traceback follow the line that they belong to."""
    wanted, keep = LEVELS.index(level), True
    for line in lines:
        if head := HEAD.match(line):
            said = head[2].lower()
            keep = said not in LEVELS or LEVELS.index(said) >= wanted
        if keep:
            yield line


def _grown(path: Path) -> Iterator[str]:
    """Wait for new lines, also when the daemon begins a new file."""
    end = path.stat().st_size
    while True:
        with path.open(encoding="utf-8", errors="replace") as file:
            file.seek(end)
            while path.exists() and path.stat().st_size >= file.tell():
                if line := file.readline():
                    yield line.rstrip("\n")
                else:
                    time.sleep(LOOK_EVERY_S)
        end = 0


def _json(line: str) -> str:
    head = HEAD.match(line)
    if head is None:
        return msgspec.json.encode({"schema": SCHEMA, "time": None, "level": "", "text": line}).decode()
    at = datetime.strptime(head[1], "%Y-%m-%d %H:%M:%S,%f").astimezone(UTC)
    entry = {"schema": SCHEMA, "time": at.isoformat(), "level": head[2].lower(), "text": head[3]}
    return msgspec.json.encode(entry).decode()
