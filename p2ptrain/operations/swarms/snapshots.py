"""Lists, restores and downloads a swarm's dated snapshots."""

import math
import shutil
from collections.abc import Iterator
from datetime import datetime
from typing import TYPE_CHECKING

from msgspec import Struct
from msgspec.structs import replace

from p2ptrain.display.formatting import human_bytes, number, rounded
from p2ptrain.home.home import Home
from p2ptrain.operations.frontend import confirm, say, waiting, warn
from p2ptrain.operations.home import connect, daemon_status, notify_daemon
from p2ptrain.protocol.errors import ConfigError, WeightsError
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.types import hash_blob, peer_text
from p2ptrain.system.polling import poll

if TYPE_CHECKING:
    from p2ptrain.home.swarms import SwarmFolder
    from p2ptrain.net.admission.swarm_state import SwarmState
    from p2ptrain.strategies.diloco.state.catalogue import Catalogue, KeptSnapshot
    from p2ptrain.trainer.diloco.rule import Values

RESTORE_S = 20.0
"""How long `restore` waits to see the archiver act. A large model takes longer, since it is written first."""


class Snapshot(Struct, frozen=True):
    """A dated snapshot, as people see it.

    `loss` is on validation data, and None if nobody has measured it. `tokens` is 0 for other tasks.
    `is_only_here`: it is from before the server came, so it can be exported but not restored.
    """

    id: str
    kept_at: str
    examples: int
    tokens: int
    loss: float | None
    size_bytes: int
    is_abandoned: bool
    is_only_here: bool = False


class PastRollback(Struct, frozen=True):
    """A rollback, as people see it.

    `found_by` is the member that found the model spoilt, or None if the founder has ordered it.
    """

    at: str
    found_by: str | None
    lost_examples: int
    lost_tokens: int


def catalogue_of(folder: SwarmFolder) -> Catalogue:
    from p2ptrain.home import snapshots

    if not folder.manifest().has_history:
        raise ConfigError(
            f"`{folder.title}` keeps no snapshots, since they need the strategy `diloco`",
            "`p2ptrain export` takes this computer's best weights",
        )
    return snapshots.read(folder)


def local_time(unix_s: float) -> str:
    return datetime.fromtimestamp(unix_s).astimezone().isoformat(timespec="seconds")


def _described(kept: KeptSnapshot, manifest: Manifest) -> Snapshot:
    from p2ptrain.home.snapshots import id_of

    return Snapshot(
        id=id_of(kept),
        kept_at=local_time(kept.kept_at),
        examples=kept.work,
        tokens=kept.work * manifest.example_tokens,
        loss=kept.loss if math.isfinite(kept.loss) else None,
        size_bytes=kept.size_bytes,
        is_abandoned=kept.is_abandoned,
    )


def list_snapshots(folder: SwarmFolder) -> list[Snapshot]:
    """Return the swarm's snapshots, oldest first. Raises ConfigError if its strategy keeps none."""
    from p2ptrain.home import snapshots

    manifest, catalogue = folder.manifest(), catalogue_of(folder)
    everything = snapshots.with_retained(folder, catalogue).kept
    return [replace(_described(one, manifest), is_only_here=one not in catalogue.kept) for one in everything]


def date_text(iso: str) -> str:
    return f"{datetime.fromisoformat(iso):%Y-%m-%d %H:%M}"


def work_text(examples: int, manifest: Manifest) -> str:
    tokens = examples * manifest.example_tokens
    return f"{rounded(tokens)} tokens" if manifest.example_tokens else f"{rounded(examples)} examples"


def order_rollback(home: Home, folder: SwarmFolder, snapshot: str, yes: bool) -> None:
    """Ask, sign the founder's order to restore a snapshot, and wait a while for the rollback."""
    from p2ptrain.home import snapshots
    from p2ptrain.net.trust.certificates import wall_clock

    folder.need_root()
    manifest, before = folder.manifest(), catalogue_of(folder)
    kept = snapshots.find(snapshots.with_retained(folder, before), snapshot)
    if kept not in before.kept:
        hint = f"take it with `p2ptrain export --snapshot {snapshot}`"
        raise ConfigError("that snapshot is from before the server came, which cannot restore it", hint)
    status = daemon_status(home, folder)
    if status is None:  # an order that waited would later undo work that the founder has never seen
        raise ConfigError("p2ptrain is not running here", "run `p2ptrain start -d` first")
    if status.node.state == "finished":
        hint = f"take the snapshot with `p2ptrain export --snapshot {snapshot}`, or first raise the goal"
        raise ConfigError("the run has ended, so nobody would train on from there", hint)
    servers = (one for one in status.node.peers if one.peer == peer_text(before.archiver))
    if not all(one.connected for one in servers):
        raise ConfigError("the server, which keeps the snapshots, cannot be reached", "see `p2ptrain peers`")
    one = _described(kept, manifest)
    work = work_text(one.examples, manifest)
    warn(f"the snapshot of {date_text(one.kept_at)} has {work}, and a loss of {number(one.loss)}")
    confirm("Give up what all members have trained since?", yes)

    now = int(wall_clock().timestamp())  # an order's number is its date, by which it lapses

    def ordered(state: SwarmState) -> SwarmState:
        number = max(state.restore[0] + 1, before.order + 1, now)
        return replace(state, restore=(number, kept.digest))

    folder.decide(ordered)
    notify_daemon(home, folder)
    with waiting("waiting for the rollback"):
        has_rolled_back = poll(lambda: snapshots.read(folder).count > before.count, RESTORE_S)
    if has_rolled_back:
        say(f"restored {one.id}; `p2ptrain swarm snapshots` lists the model that was given up")
    else:
        say("the order is on its way, and lapses in ten minutes; check with `p2ptrain swarm snapshots`")


def find_kept(folder: SwarmFolder, name: str) -> tuple[KeptSnapshot, str]:
    """Return a snapshot, and how to call it. Raises ConfigError."""
    from p2ptrain.home import snapshots

    kept = snapshots.find(snapshots.with_retained(folder, catalogue_of(folder)), name)
    one = _described(kept, folder.manifest())
    return kept, f"the snapshot {one.id} of {date_text(one.kept_at)}"


def fragments_of(home: Home, folder: SwarmFolder, kept: KeptSnapshot) -> Iterator[Values]:
    """Yield a snapshot's weights, after the daemon has downloaded them. Raises P2PTrainError."""
    from p2ptrain.home import snapshots
    from p2ptrain.trainer.diloco import snapshot as diloco_snapshot

    if not all(snapshots.file_of(folder, part) for part in kept.offer.parts):
        _download(home, folder, kept)
    try:
        for part in kept.offer.parts:
            file = snapshots.file_of(folder, part)
            data = file.read_bytes() if file else b""
            if hash_blob(data) != part.blob:
                raise WeightsError(
                    "a part of the snapshot is missing or damaged", "try again, or choose another"
                )
            yield diloco_snapshot.read(data).weights
    finally:
        shutil.rmtree(snapshots.downloads(folder), ignore_errors=True)


def _download(home: Home, folder: SwarmFolder, kept: KeptSnapshot) -> None:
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
