"""Records what a disk would hold if the power failed at each write of some code. Linux only.

A file's content is on the disk once it has been synced, and a name once its folder has. One run gives all
moments, because nothing is really interrupted.
"""

import os
import re
import shutil
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple
from unittest.mock import patch

WRITES = "fsync", "replace", "rename", "unlink", "mkdir", "rmdir", "link"

LOSSES = {
    "nothing, as after a kill": (False, False),
    "the contents, as on ext4": (True, False),
    "contents and names": (True, True),
}
"""Whether unsynced contents are lost, and whether unsynced names are."""

DEAD_PID = 2**22 + 1
"""Above the highest that Linux gives out."""


class Cut(NamedTuple):
    """`tree` has each file's content by its path, and None for a folder."""

    moment: str
    tree: dict[str, bytes | None]


class Disk:
    def __init__(self, root: Path):
        self._root = root
        self._handles = {}
        """By inode. An open file keeps its inode, and can be read after it has been deleted."""
        self._contents, self._names = {}, {}
        self._seen = set()
        self.cuts = []
        for path in (root, *root.rglob("*")):
            self._synced(self._open(path))

    @contextmanager
    def recording(self):
        with ExitStack() as stack:
            for name in WRITES:
                stack.enter_context(patch.object(os, name, self._watched(name, getattr(os, name))))
            yield
        self.at_the_end = self._tree(self._open(self._root), *LOSSES["contents and names"])
        self._note("the end")
        for handle in self._handles.values():
            os.close(handle)

    def _watched(self, name, real):
        def call(first, *rest, **options):
            path = Path(f"/proc/self/fd/{first}").resolve() if isinstance(first, int) else Path(first)
            is_ours = path.is_relative_to(self._root)
            if is_ours:
                self._note(f"{name} {path.relative_to(self._root)}")
            result = real(first, *rest, **options)
            if is_ours and name == "fsync":
                self._synced(self._open(path))
            return result

        return call

    def _open(self, path):
        inode = path.stat().st_ino
        if inode not in self._handles:
            self._handles[inode] = os.open(path, os.O_RDONLY)
        return inode

    def _path(self, inode):
        return Path(f"/proc/self/fd/{self._handles[inode]}")

    def _listing(self, inode):
        return {one.name: self._open(one) for one in self._path(inode).iterdir()}

    def _synced(self, inode):
        if self._path(inode).is_dir():
            self._names[inode] = self._listing(inode)
        else:
            self._contents[inode] = self._path(inode).read_bytes()

    def _tree(self, folder, loses_contents, loses_names, prefix=""):
        tree = {}
        for name, inode in (self._names.get(folder, {}) if loses_names else self._listing(folder)).items():
            path = prefix + re.sub(rf"(?<!\d){os.getpid()}(?=[-.])", str(DEAD_PID), name)
            if self._path(inode).is_dir():
                tree |= {path: None} | self._tree(inode, loses_contents, loses_names, f"{path}/")
            else:
                tree[path] = (
                    self._contents.get(inode, b"") if loses_contents else self._path(inode).read_bytes()
                )
        return tree

    def _note(self, moment):
        for loss, how in LOSSES.items():
            tree = self._tree(self._open(self._root), *how)
            if (key := hash(frozenset(tree.items()))) not in self._seen:
                self._seen.add(key)
                self.cuts.append(Cut(f"before {moment}, losing {loss}", tree))


def tree_of(root: Path) -> dict[str, bytes | None]:
    return {
        one.relative_to(root).as_posix(): None if one.is_dir() else one.read_bytes()
        for one in root.rglob("*")
    }


def restore(root: Path, tree: dict[str, bytes | None]) -> None:
    shutil.rmtree(root)
    root.mkdir()
    for name, content in sorted(tree.items()):
        if content is None:
            (root / name).mkdir(0o700)
        else:
            (root / name).write_bytes(content)
