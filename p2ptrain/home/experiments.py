"""What a member keeps for the experiments of an own task.

follows        exists if the user has agreed to all later ones
code-folder    the folder from which the task was last imported, for a service that starts elsewhere
"""

import os
from contextlib import suppress
from pathlib import Path

from p2ptrain.home.swarms import SwarmFolder
from p2ptrain.system import durable

FOLLOWS, CODE_FOLDER = "follows", "code-folder"


def follows(folder: SwarmFolder) -> bool:
    return (folder.path / FOLLOWS).exists()


def follow(folder: SwarmFolder, *, on: bool) -> None:
    durable.mark(folder.path / FOLLOWS, on)


def code_folder(folder: SwarmFolder) -> Path | None:
    with suppress(OSError):
        path = Path(os.fsdecode((folder.path / CODE_FOLDER).read_bytes()))
        return path if path.is_absolute() and path.is_dir() else None
    return None


def note_code_folder(folder: SwarmFolder, path: Path) -> None:
    if code_folder(folder) != path:
        with suppress(OSError):  # a full disk must not stop a start
            durable.write(folder.path / CODE_FOLDER, os.fsencode(path))
