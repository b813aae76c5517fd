"""Recovers the split of a swarm from before 0.5.0 whose files have grown since it last trained.

Such a swarm has no ledger of its splits. Its stamp identifies the files as they were, so those are put
together again and read once, which enters them in the ledger.
"""

import os
import shutil
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory

from p2ptrain import _files
from p2ptrain._operations.data import data_stamp
from p2ptrain._operations.frontend import waiting, warn
from p2ptrain._operations.tasks.loading import load_torch
from p2ptrain.daemon.storage.swarms import SwarmFolder
from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.trainer import swarm_files
from p2ptrain.trainer.data import folders

Sizes = list[tuple[Path, int]]

CUTS_MAX = 5_000_000
"""The most files times lengths that are tried, which takes some seconds."""


def recover_split(folder: SwarmFolder) -> None:
    """Enter the earlier files in the ledger if that is needed, or warn that it is impossible."""
    manifest = folder.manifest()
    has_trained = any(folder.checkpoint.glob("checkpoint*.safetensors"))
    if not (has_trained and manifest.reads_files and manifest.has_own_data) or swarm_files.has_ledger(
        folder.files
    ):
        return
    with suppress(OSError, P2PTrainError):
        if not data_stamp.has_changed(folder):
            return
        with waiting("finding the files that were trained on"):
            earlier = next(filter(data_stamp.matcher(folder), _candidates(folder)), None)
            if earlier is not None:
                return _read(folder, earlier)
    warn("it is not known how the files were before, so examples that were trained on may now be held out")
    with suppress(OSError):
        _files.mark(folder.files / swarm_files.UNKNOWN_LEDGER)


def _candidates(folder: SwarmFolder) -> Iterator[Sizes]:
    """Yield the files without those that have come since the stamp, and then with one of them cut short."""
    stamped = (folder.path / data_stamp.FILE).stat().st_mtime_ns
    facts = {one: one.stat() for one in data_stamp.files_of(folder)}
    # A copy can keep its time of writing, and a changed owner or a new link sets the other time.
    for newer in (
        {one for one, fact in facts.items() if max(fact.st_mtime_ns, fact.st_ctime_ns) > stamped},
        {one for one, fact in facts.items() if fact.st_mtime_ns > stamped},
    ):
        old = [(one, fact.st_size) for one, fact in facts.items() if one not in newer]
        yield old
    left = CUTS_MAX
    for grown in sorted(newer):
        for size in _line_ends(grown):
            if (left := left - len(old) - 1) < 0:
                return
            yield sorted([*old, (grown, size)])


def _line_ends(file: Path) -> Iterator[int]:
    """Yield the lengths that a file may have had before lines were added."""
    size = 0
    with file.open("rb") as stream:
        for line in stream:
            yield size + len(line.rstrip(b"\r\n"))
            yield (size := size + len(line))


def _read(folder: SwarmFolder, earlier: Sizes) -> None:
    load_torch()
    from p2ptrain.trainer.task import find

    manifest = folder.manifest()
    source = Path(folder.own_data().path)
    before = os.environ.get(folders.OWN_VARIABLE, "")
    with TemporaryDirectory(prefix="earlier-", dir=folder.path) as place:
        for file, size in earlier:
            _copy(file, Path(place, file.relative_to(source.parent)), size)
        swarm_files.use(folder.files)
        folders.set_user_data(str(Path(place, source.name)))
        try:
            task = find(manifest.task, manifest.format)
            task.data(task.configure(manifest.task_config), "validation")
        finally:
            folders.set_user_data(before)


def _copy(file: Path, target: Path, size: int) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    if size == file.stat().st_size:
        with suppress(OSError):  # Windows allows few users a symbolic link
            return target.symlink_to(file)
    shutil.copyfile(file, target)
    return os.truncate(target, size)
