"""`history`: the recorded training metrics."""

import csv
import sys
from datetime import UTC, datetime

import click
import msgspec

from p2ptrain.cli.common.context import pass_home
from p2ptrain.cli.common.output import json_option, say, warn, write_json
from p2ptrain.control.api import Point, Turn
from p2ptrain.display import scores
from p2ptrain.display.formatting import evenly_spaced, human_bytes, number, percent, table
from p2ptrain.home.home import Home
from p2ptrain.operations.home import find_swarm

HISTORY_ROWS = 20
OWN_COLUMNS_MAX = 3


@click.command(epilog="\b\nExamples:\n  p2ptrain history\n  p2ptrain history --csv | head")
@click.argument("swarm", required=False)
@click.option("--csv", "as_csv", is_flag=True, help="Write all points as comma-separated values.")
@click.option("--stage", type=click.IntRange(1), help="Show an earlier stage.")
@json_option
@pass_home
def history(
    home: Home, swarm: str | None, as_csv: bool, json_file: str | None, stage: int | None = None
) -> None:
    """Show the training history of SWARM (default: the one joined last): loss, traffic, peers, lineage."""
    from p2ptrain.home import result
    from p2ptrain.home.history import read, read_turns
    from p2ptrain.home.stages import PastStage
    from p2ptrain.trainer import data_record, score_file

    folder = find_swarm(home, swarm)
    if stage not in (None, folder.stage()):
        folder = PastStage(folder, stage)
    points, turns = read(folder.checkpoint.parent), read_turns(folder.checkpoint.parent)
    if json_file is not None:
        write_json({"swarm": folder.swarm.hex(), "points": points, "turns": turns}, json_file)
    elif as_csv:
        writer = csv.writer(sys.stdout, lineterminator="\n")
        names = list(dict.fromkeys(name for one in points for name in scores.metrics_in(one)))
        writer.writerow([*Point.__struct_fields__[:-1], *names])
        writer.writerows(
            [*msgspec.structs.astuple(one)[:-1], *map(scores.metrics_in(one).get, names)] for one in points
        )
    else:
        click.echo(format_history(points))
        stored = result.read(folder)
        if points and points[-1].test_loss is not None:
            last = points[-1]
            data = "the script's held-out data" if folder.manifest().is_attached else "test data"
            own = scores.own_metrics(stored.result.tested.metrics) if stored and stored.result.tested else ""
            accuracy = "" if own and last.test_accuracy is None else percent(last.test_accuracy)
            figures = ", ".join(filter(None, (f"loss {number(last.test_loss)}", accuracy, own)))
            click.echo(f"result: {figures} on {data}")
        if points and (metrics := scores.metrics_in(points[-1])):
            click.echo(f"on held-out data: {scores.own_metrics(metrics)}")
        card = score_file.card_of(folder.checkpoint, stored.result.tested_weights if stored else None)
        for caveat in data_record.caveats(folder.checkpoint, card):
            warn(caveat)
        say("LOSS and ACCURACY are on held-out data, shown when new; ↑, ↓ and ROUNDS reset at each start")
        if turns:
            click.echo(f"\nlineage of the local weights\n{format_lineage(turns[-HISTORY_ROWS:])}")


def format_history(points: list[Point]) -> str:
    """Format evenly spaced points as a table, always including the last.

    An evaluation is shown only once, because later rows have different weights.
    """
    own = list(scores.metrics_in(points[-1]))[:OWN_COLUMNS_MAX] if points else []
    figures = ["TRAINING", "LOSS", "ACCURACY", *(name.upper() for name in own)]
    rows = [["TIME (UTC)", "STATE", "STEP", *figures, "↑", "↓", "PEERS", "ROUNDS"]]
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
                *(number(scores.metrics_in(point).get(name)) if is_new else "" for name in own),
                human_bytes(point.bytes_sent),
                human_bytes(point.bytes_received),
                str(point.peers),
                str(point.rounds),
            ]
        )
    return table(rows, right="  rrrrrrrr" + "r" * len(own))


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
