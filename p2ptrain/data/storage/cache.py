"""Fetched shards on disk, within a cap. Does not import torch.

They lie among the swarm's files, from where members download them. Each has a marker in `fetched/`, whose age
says when it was last used. A founder's own shards have no marker, so they are never deleted.
"""

import os
from contextlib import suppress
from pathlib import Path

from p2ptrain.protocol.errors import ManifestError
from p2ptrain.system import portable
from p2ptrain.trainer.swarm_files import SwarmFileStore, parse, reference_of

CAP_BYTES = 2 * 10**9
"""The default cap: days of data for a gaming PC (guess)."""

KEPT_MIN = 8
"""The newest files stay whatever the cap, because a trainer is about to read them."""


class ShardCache:
    """Finds shards by reference; see `index.py`. Several threads and processes may share the folder."""

    def __init__(self, folder: Path) -> None:
        self.store = SwarmFileStore(folder)
        self._markers = folder / "fetched"

    def blob_of(self, reference: str) -> str | None:
        """Return the blob reference of bytes that are on disk, or None."""
        with suppress(OSError, UnicodeError, ManifestError):
            blob = reference if reference.startswith("blob:") else self._marker(reference).read_text("ascii")
            return blob if self.store.path(blob).exists() else None
        return None

    def read(self, reference: str) -> bytes | None:
        """Return the bytes and note their use, or None if they are missing. Damaged ones are deleted."""
        if (blob := self.blob_of(reference)) is None:
            return None
        with suppress(OSError):
            os.utime(self._marker(reference))
        with suppress(OSError):
            if reference_of([content := self.store.path(blob).read_bytes()]) == blob:
                return content
            self.store.path(blob).unlink()
        return None

    def add(self, reference: str, content: bytes) -> None:
        """Store fetched bytes. Raises OSError."""
        self.mark(reference, reference_of([content]))
        self.store.put([content])

    def mark(self, reference: str, blob: str) -> None:
        """Record that `blob` holds what `reference` names, and may be deleted. Raises OSError."""
        self._markers.mkdir(parents=True, exist_ok=True)
        self._marker(reference).write_text(blob, "ascii")

    def trim(self, cap_bytes: float, *, only_hub: bool = False) -> int:
        """Delete the least recently used shards beyond the cap, and return the size of the rest.

        `only_hub` leaves out the shards of the founder's own files, which the hub cannot send again.
        """
        found = []
        for marker in self._markers.glob("hub-*" if only_hub else "*"):
            with suppress(OSError, UnicodeError, ManifestError):
                blob = marker.read_text("ascii")
                found.append((marker.stat().st_mtime_ns, parse(blob)[1], marker, blob))
        found.sort(reverse=True)
        total = sum(size_bytes for _, size_bytes, *_ in found)
        while total > cap_bytes and len(found) > KEPT_MIN:
            _, size_bytes, marker, blob = found.pop()
            total -= size_bytes
            with suppress(OSError):  # Windows cannot delete a file that is being sent
                self.store.path(blob).unlink(missing_ok=True)
                marker.unlink()
        return total

    def forget_places(self) -> None:
        """Delete what is known by its place in the data, which means something else in another stage."""
        for marker in list(self._markers.glob("hub-*")):
            with suppress(UnicodeError, ManifestError):
                portable.discard(self.store.path(marker.read_text("ascii")))
            portable.retry_while_locked(marker.unlink)
        portable.discard(self.store.folder / "repeats.json")

    def _marker(self, reference: str) -> Path:
        return self._markers / reference.replace(":", "-")
