"""What a step of `folder.py` gets, and what it returns."""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Protocol

from p2ptrain.protocol.manifest import Manifest


class Folder(Protocol):
    """A swarm's folder; see `home/swarms.py`."""

    path: Path
    checkpoint: Path
    blobs: Path
    kept: Path

    def manifest(self) -> Manifest: ...


Change = Callable[[], None]
"""Takes effect with its last write."""

Step = Callable[[Folder], Iterator[Change]]
"""Only reads, and yields what is to be changed. It leaves a damaged file to that file's usual reader."""


def runs_of(folder: Folder) -> list[Path]:
    """Return where the present run has its files, and each past stage."""
    return [folder.path, *sorted(folder.path.glob("stages/*"))]
