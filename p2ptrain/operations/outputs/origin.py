"""The swarm or the task that an output comes from."""

import hashlib
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from p2ptrain.protocol.errors import P2PTrainError

if TYPE_CHECKING:
    from p2ptrain.home.swarms import SwarmFolder


class Origin(NamedTuple):
    """`key` is empty while the origin is not known. It hides a swarm's id, as exports are made public.

    others: what a file with another key comes from, in words.
    """

    key: str = ""
    others: str = ""
    folder: SwarmFolder | None = None

    @classmethod
    def of_swarm(cls, folder: SwarmFolder) -> Origin:
        return cls(_key(f"swarm {folder.path.name}"), "another swarm", folder)

    @classmethod
    def of_task(cls, task: str) -> Origin:
        return cls(_key(f"task {task}"), "another task or a swarm")

    @classmethod
    def of_keys(cls, names: list[str]) -> Origin:
        return cls(_key(" ".join(["keys", *names])), "a home with other keys than this one has now")

    def is_older_than(self, file: Path) -> bool:
        """Return False if the file was there before this computer had the swarm."""
        if self.folder is None:
            return True
        return datetime.fromisoformat(self.folder.record().joined_at).timestamp() <= file.stat().st_mtime

    def is_alone_called(self, name: str) -> bool:
        """Return whether this is the only swarm of its home with that name."""
        from p2ptrain.home.swarms import Swarms

        with suppress(P2PTrainError):
            return bool(self.folder and Swarms(self.folder.path.parent).find(name).path == self.folder.path)
        return False


def _key(words: str) -> str:
    return hashlib.sha256(f"origin: {words}".encode(errors="replace")).hexdigest()[:16]
