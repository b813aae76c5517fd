"""What `data.py` needs to know of an older swarm, and whether it has anything to do. Imports no torch."""

from pathlib import Path
from typing import NamedTuple

from p2ptrain.migrations.manifest import FIRST_PROTOCOL
from p2ptrain.protocol.manifest import Manifest, Settings
from p2ptrain.trainer import swarm_files

DONE = "migrated"


def may_need_migration(manifest: Manifest) -> bool:
    return manifest.protocol == FIRST_PROTOCOL and manifest.needs_files


def trainer_arguments(manifest: Manifest, files: Path) -> tuple[str, ...]:
    """Return how Python starts a trainer that must migrate first; nothing if the usual one will do."""
    is_due = may_need_migration(manifest) and not (manifest.has_own_data or (files / DONE).exists())
    return ("-m", "p2ptrain.migrations.in_trainer") if is_due else ()


class Run(NamedTuple):
    """A swarm's task and settings, its folders on this computer, and the member's `--data`."""

    task: str
    settings: Settings
    checkpoint: Path
    files: Path
    source: Path

    @property
    def has_trained(self) -> bool:
        return any(self.checkpoint.glob("checkpoint*.safetensors"))

    @property
    def has_same_data(self) -> bool:
        return self.settings.get("data") == "same"

    @property
    def reader(self) -> int:
        """Releases up to 0.6.0 numbered the rules by which a swarm reads files."""
        return int(self.settings.get("reader") or 1)

    @property
    def lacks_ledger(self) -> bool:
        """Whether only the files themselves can tell what has been trained on."""
        return self.has_trained and not (self.has_same_data or swarm_files.has_ledger(self.files))

    @property
    def is_due(self) -> bool:
        return self.lacks_ledger or not (self.files / DONE).exists()
