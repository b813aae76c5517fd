"""`swarm snapshots` and `swarm restore`."""

import click

from p2ptrain.cli.common.context import pass_home
from p2ptrain.cli.common.options import swarm_option, yes_option
from p2ptrain.cli.common.output import json_option, print_result, warn
from p2ptrain.display.formatting import human_bytes, number, table
from p2ptrain.home.home import Home
from p2ptrain.operations.home import daemon_status, find_swarm
from p2ptrain.operations.swarms.snapshots import (
    PastRollback,
    catalogue_of,
    date_text,
    list_snapshots,
    local_time,
    order_rollback,
    work_text,
)
from p2ptrain.protocol.types import short


@click.command(epilog="\b\nExamples:\n  p2ptrain swarm snapshots")
@swarm_option
@json_option
@pass_home
def snapshots(home: Home, name: str | None, json_file: str | None) -> None:
    """List the model's dated snapshots and its rollbacks. The server keeps them, or else the founder."""
    folder = find_swarm(home, name)
    manifest, catalogue = folder.manifest(), catalogue_of(folder)
    kept = list_snapshots(folder)
    rollbacks = [
        PastRollback(
            local_time(one.at),
            short(one.by) if one.by else None,
            one.lost,
            one.lost * manifest.example_tokens,
        )
        for one in catalogue.rollbacks
    ]
    rows = [["ID", "KEPT", "TRAINED ON", "LOSS", "SIZE", ""]]
    for one in kept:
        work = work_text(one.examples, manifest)
        state = "only here" if one.is_only_here else "abandoned" if one.is_abandoned else ""
        rows.append(
            [one.id, date_text(one.kept_at), work, number(one.loss), human_bytes(one.size_bytes), state]
        )
    lines = [table(rows) if kept else "no snapshots yet: the first is kept within half an hour of training"]
    for past in rollbacks:
        cause = (
            f"{past.found_by} found the model spoilt" if past.found_by else "the founder restored a snapshot"
        )
        lines.append(
            f"rollback on {date_text(past.at)}: {cause}; {work_text(past.lost_examples, manifest)} given up"
        )
    if daemon_status(home, folder) is None:
        warn("p2ptrain is not running here, so this list may be out of date")
    print_result({"snapshots": kept, "rollbacks": rollbacks}, "\n".join(lines), json_file)


@click.command(epilog="\b\nExamples:\n  p2ptrain swarm restore 3fa85f64")
@click.argument("snapshot", metavar="ID")
@swarm_option
@yes_option
@pass_home
def restore(home: Home, snapshot: str, name: str | None, yes: bool) -> None:
    """Roll the whole swarm back to one of `swarm snapshots`. The present model is kept as a snapshot too."""
    order_rollback(home, find_swarm(home, name), snapshot, yes)
