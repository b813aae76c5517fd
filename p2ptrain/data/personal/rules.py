"""What a member replaces in its texts. Does not import torch.

The rules lie among the swarm's files, where every process that reads the texts finds them. They are never
sent to anybody.
"""

from pathlib import Path

import msgspec
from msgspec import Struct

from p2ptrain.protocol.errors import ConfigError, reading
from p2ptrain.system import portable
from p2ptrain.trainer import swarm_files

FILE = "replacing"

VERSION = 3
"""Rises whenever the same rules would replace something else."""


class Rules(Struct, frozen=True):
    """`details` stands for all that the finders recognise. `words` are the member's own.

    secret: the key of the senders' pseudonyms. Without one, they keep their names.
    """

    details: bool = False
    words: tuple[str, ...] = ()
    secret: str = ""

    @property
    def renames(self) -> bool:
        return self.details and bool(self.secret)

    def __bool__(self) -> bool:
        return self.details or bool(self.words)

    def __repr__(self) -> str:
        """Caches and the ledger know rules by this, so a new `VERSION` counts as a change of the text."""
        version = f", version={VERSION}" if self else ""
        secret = f", secret={self.secret}" if self.renames else ""
        return f"Rules(details={self.details}, words={self.words}{secret}{version})"


def read(folder: Path | None) -> Rules | None:
    """Return the rules among a swarm's files, if it has any. Raises ConfigError."""
    if folder is None or not (file := folder / FILE).exists():
        return None
    with reading(file):
        content = portable.retry_while_locked(file.read_bytes)
    try:
        return msgspec.json.decode(content, type=Rules)
    except msgspec.DecodeError, UnicodeDecodeError:
        raise ConfigError(f"{file} is damaged", "`p2ptrain start` writes it again") from None


def in_force() -> Rules:
    """Return the rules of this process's swarm. Raises ConfigError."""
    return read(swarm_files.folder_in_use()) or Rules()
