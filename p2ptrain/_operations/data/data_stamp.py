"""Notices that the user's files have changed since a swarm read them."""

import hashlib
import os
from contextlib import suppress
from pathlib import Path

from p2ptrain._operations.frontend import waiting, warn
from p2ptrain.daemon.storage.swarms import SwarmFolder
from p2ptrain.net.trust.identity import write_private
from p2ptrain.trainer.data import _mix

FILE = "data-stamp"
"""Four digests: of the path, and of the files' sizes, times and contents."""


def save(folder: SwarmFolder) -> None:
    with suppress(OSError):  # the readers explain it
        if files := _files(folder):
            write_private(folder.path / FILE, " ".join([*_outside(folder, files), _content(files)]).encode())


def warn_if_changed(folder: SwarmFolder) -> None:
    """Warn if the swarm's files differ from their stamp.

    Contents are read only if the times differ and the sizes do not, as after a copy.
    """
    with suppress(OSError):
        files = _files(folder)
        stamp = folder.path / FILE
        before = stamp.read_text("ascii", "replace").split() if stamp.exists() else []
        now = _outside(folder, files)
        if not files or before[:3] == now:
            return
        has_changed = before[:1] == now[:1] and (before[:2] != now[:2] or before[3:] != [_content(files)])
        path = " or ".join(_mix.local_paths(folder.own_data().path))
        manifest = folder.manifest()
        if has_changed and manifest.shares_data:
            command = "swarm next" if manifest.task == "text" else "swarm create"
            warn(
                f"{path} has changed, but the swarm keeps the old data; for the new, run `p2ptrain {command}`"
            )
            return
        if has_changed:
            warn(f"{path} has changed: from this start on, other data is trained on and held out")
        save(folder)


def _files(folder: SwarmFolder) -> list[Path]:
    paths = _mix.local_paths(folder.own_data().path) if folder.manifest().reads_files else []
    return [file for path in paths for file in _files_in(path)]


def _files_in(path: str) -> list[Path]:
    found = [Path(path)] if os.path.isfile(path) else []
    for parent, folders, names in os.walk(path):
        folders[:] = [one for one in folders if not one.startswith(".")]
        found += [Path(parent, one) for one in names if not one.startswith(".")]
    return sorted(filter(Path.is_file, found))


def _outside(folder: SwarmFolder, files: list[Path]) -> list[str]:
    facts = {str(one): one.stat() for one in files}
    sizes = [(name, one.st_size) for name, one in facts.items()]
    times = [one.st_mtime_ns for one in facts.values()]
    return [hashlib.sha256(ascii(one).encode()).hexdigest() for one in (folder.own_data().path, sizes, times)]


def _content(files: list[Path]) -> str:
    digest = hashlib.sha256()
    with waiting("checking the data"):
        for file in files:
            with file.open("rb") as stream:
                hashlib.file_digest(stream, lambda: digest)
    return digest.hexdigest()
