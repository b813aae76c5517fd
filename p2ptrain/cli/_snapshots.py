"""`swarm snapshots` and `swarm restore`, and the weights for `export --snapshot`."""

import math
import shutil
from collections.abc import Iterator
from datetime import datetime
from typing import TYPE_CHECKING

import click
from msgspec import Struct
from msgspec.structs import replace

from p2ptrain.cli.context import connect, daemon_status, find_swarm, notify_daemon, pass_home
from p2ptrain.cli.options import swarm_option, yes_option
from p2ptrain.cli.output import confirm, json_option, print_result, say, table, warn
from p2ptrain.cli.progress import poll, waiting
from p2ptrain.control.formatting import human_bytes, number, rounded
from p2ptrain.daemon.storage.home import Home
from p2ptrain.protocol.errors import ConfigError, WeightsError
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.types import hash_blob, short

if TYPE_CHECKING:
    from p2ptrain.daemon.storage.swarms import SwarmFolder
    from p2ptrain.net.members.swarm_state import SwarmState
    from p2ptrain.strategies.diloco._state.catalogue import Catalogue, KeptSnapshot
    from p2ptrain.trainer._diloco.rule import Values

RESTORE_S = 20.0
"""How long `restore` waits to see the archiver act. A large model takes longer, since it is written first."""


class Snapshot(Struct, frozen=True):
    """`loss` is on validation data, and None if nobody has measured it. `tokens` is 0 for other tasks."""

    id: str
    kept_at: str
    examples: int
    tokens: int
    loss: float | None
    size_bytes: int
    is_abandoned: bool


class PastRollback(Struct, frozen=True):
    """`found_by` is the member that found the model spoilt, or None if the founder has ordered it."""

    at: str
    found_by: str | None
    lost_examples: int
    lost_tokens: int


def _catalogue(folder: "SwarmFolder") -> "Catalogue":
    from p2ptrain.daemon.storage import _snapshots

    if not folder.manifest().has_history:
        raise ConfigError(
            f"`{folder.title}` keeps no snapshots, since they need the strategy `diloco` of 0.3.0 or later",
            "`p2ptrain export` takes this computer's best weights",
        )
    return _snapshots.read(folder)


def _local_time(unix_s: float) -> str:
    return datetime.fromtimestamp(unix_s).astimezone().isoformat(timespec="seconds")


def _described(kept: "KeptSnapshot", manifest: Manifest) -> Snapshot:
    from p2ptrain.daemon.storage._snapshots import id_of

    return Snapshot(
        id=id_of(kept),
        kept_at=_local_time(kept.kept_at),
        examples=kept.work,
        tokens=kept.work * manifest.example_tokens,
        loss=kept.loss if math.isfinite(kept.loss) else None,
        size_bytes=kept.size_bytes,
        is_abandoned=kept.is_abandoned,
    )


def _date(iso: str) -> str:
    return f"{datetime.fromisoformat(iso):%Y-%m-%d %H:%M}"


def _work(examples: int, manifest: Manifest) -> str:
    tokens = examples * manifest.example_tokens
    return f"{rounded(tokens)} tokens" if manifest.example_tokens else f"{rounded(examples)} examples"


@click.command(epilog="\b\nExamples:\n  p2ptrain swarm snapshots")
@swarm_option
@json_option
@pass_home
def snapshots(home: Home, name: str | None, json_file: str | None) -> None:
    """List the model's dated snapshots and its rollbacks. The server keeps them, or else the founder."""
    folder = find_swarm(home, name)
    manifest, catalogue = folder.manifest(), _catalogue(folder)
    kept = [_described(one, manifest) for one in catalogue.kept]
    rollbacks = [
        PastRollback(
            _local_time(one.at),
            short(one.by) if one.by else None,
            one.lost,
            one.lost * manifest.example_tokens,
        )
        for one in catalogue.rollbacks
    ]
    rows = [["ID", "KEPT", "TRAINED ON", "LOSS", "SIZE", ""]]
    for one in kept:
        work, state = _work(one.examples, manifest), "abandoned" * one.is_abandoned
        rows.append([one.id, _date(one.kept_at), work, number(one.loss), human_bytes(one.size_bytes), state])
    lines = [table(rows) if kept else "no snapshots yet: the first is kept within half an hour of training"]
    for past in rollbacks:
        cause = (
            f"{past.found_by} found the model spoilt" if past.found_by else "the founder restored a snapshot"
        )
        lines.append(f"rollback on {_date(past.at)}: {cause}; {_work(past.lost_examples, manifest)} given up")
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
    from p2ptrain.daemon.storage import _snapshots

    folder = find_swarm(home, name)
    folder.need_root()
    manifest, before = folder.manifest(), _catalogue(folder)
    kept = _snapshots.find(before, snapshot)
    status = daemon_status(home, folder)
    if status is None:  # an order that waited would later undo work that the founder has never seen
        raise ConfigError("p2ptrain is not running here", "run `p2ptrain start -d` first")
    if status.node.state == "finished":
        hint = f"take the snapshot with `p2ptrain export --snapshot {snapshot}`, or first raise the goal"
        raise ConfigError("the run has ended, so nobody would train on from there", hint)
    one = _described(kept, manifest)
    work = _work(one.examples, manifest)
    warn(f"the snapshot of {_date(one.kept_at)} has {work}, and a loss of {number(one.loss)}")
    confirm("Give up what all members have trained since?", yes)

    def ordered(state: "SwarmState") -> "SwarmState":
        return replace(state, restore=(max(state.restore[0], before.order) + 1, kept.digest))

    folder.decide(ordered)
    notify_daemon(home, folder)
    with waiting("waiting for the rollback"):
        has_rolled_back = poll(lambda: _snapshots.read(folder).count > before.count, RESTORE_S)
    if has_rolled_back:
        say(f"restored {one.id}; `p2ptrain swarm snapshots` lists the model that was given up")
    else:
        say("the order is on its way; keep p2ptrain running, and check with `p2ptrain swarm snapshots`")


def find_kept(folder: "SwarmFolder", name: str) -> tuple["KeptSnapshot", str]:
    """Return a snapshot, and how to call it. Raises ConfigError."""
    from p2ptrain.daemon.storage import _snapshots

    kept = _snapshots.find(_catalogue(folder), name)
    one = _described(kept, folder.manifest())
    return kept, f"the snapshot {one.id} of {_date(one.kept_at)}"


def fragments_of(home: Home, folder: "SwarmFolder", kept: "KeptSnapshot") -> Iterator["Values"]:
    """Yield a snapshot's weights, after the daemon has downloaded them. Raises P2PTrainError."""
    from p2ptrain.daemon.storage import _snapshots
    from p2ptrain.trainer._diloco import _snapshot

    if not all(_snapshots.file_of(folder, part) for part in kept.offer.parts):
        _download(home, folder, kept)
    try:
        for part in kept.offer.parts:
            file = _snapshots.file_of(folder, part)
            data = file.read_bytes() if file else b""
            if hash_blob(data) != part.blob:
                raise WeightsError(
                    "a part of the snapshot is missing or damaged", "try again, or choose another"
                )
            yield _snapshot.read(data).weights
    finally:
        shutil.rmtree(_snapshots.downloads(folder), ignore_errors=True)


def _download(home: Home, folder: "SwarmFolder", kept: "KeptSnapshot") -> None:
    if daemon_status(home, folder) is None:
        raise ConfigError(
            "the snapshot is on the server", "run `p2ptrain start -d`, so that it can be fetched"
        )
    with waiting("downloading the snapshot") as activity:

        def is_done() -> bool:
            download = connect(home).snapshot(kept.digest.hex())
            done, size = human_bytes(download.done_bytes), human_bytes(download.size_bytes)
            activity.what = f"downloading the snapshot: {done} of {size}"
            return download.done_bytes == download.size_bytes

        poll(is_done, math.inf)
