"""Takes a swarm through `migrations/data.py`, before its files are read."""

from contextlib import suppress
from pathlib import Path

from p2ptrain.home.swarms import SwarmFolder
from p2ptrain.migrations import data
from p2ptrain.migrations.earlier_files import Stamp
from p2ptrain.migrations.run import Run, may_need_migration
from p2ptrain.operations.data import data_stamp
from p2ptrain.operations.frontend import waiting, warn
from p2ptrain.protocol.errors import P2PTrainError

UNKNOWN = "it is not known how the files were before, so examples that were trained on may now be held out"


def migrate(folder: SwarmFolder) -> None:
    manifest = folder.manifest()
    if not (may_need_migration(manifest) and (path := folder.own_data().path)):
        return
    run = Run(manifest.task, manifest.task_config, folder.checkpoint, folder.files, Path(path))
    if not (run.is_due and run.source.exists()):
        return
    # A file that cannot be read stops its reader too, which says why. The next command then tries again.
    with suppress(OSError, P2PTrainError), waiting("finding what the swarm has held out"):
        if not data.migrate(run, _stamp(folder) if run.lacks_ledger else None):
            warn(UNKNOWN)


def _stamp(folder: SwarmFolder) -> Stamp | None:
    """Return the stamp of files that have changed since."""
    if not data_stamp.has_changed(folder):
        return None
    time_ns = (folder.path / data_stamp.FILE).stat().st_mtime_ns
    return Stamp(data_stamp.files_of(folder), time_ns, data_stamp.matcher(folder))
