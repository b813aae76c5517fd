"""The folders that the owner names for data: by `--data`, `training.data` or a variable. Free of torch."""

import os
from pathlib import Path

from p2ptrain.protocol.errors import ConfigError

VARIABLE = "P2PTRAIN_DATA"
"""Several folders are separated as in PATH. Tasks read it, in whatever process they run."""


OWN_VARIABLE = "P2PTRAIN_OWN_DATA"
"""Kept apart from those: a swarm learns only from files that were named for it."""


def typed_path(text: str) -> Path:
    """Read a path as people paste it: in quotes, with blanks around it, with `~` or a variable."""
    if os.path.exists(text):
        return Path(text)
    return Path(os.path.expandvars(os.path.expanduser(text.strip().strip("\"'“”"))))


def split(text: str) -> list[Path]:
    """Return the paths of a list. A separator within the name of one that exists belongs to that name."""
    pieces, found = text.split(os.pathsep), []
    while pieces:
        counts = range(len(pieces), 1, -1)
        count = next((n for n in counts if os.path.exists(typed_path(os.pathsep.join(pieces[:n])))), 1)
        name, pieces = os.pathsep.join(pieces[:count]), pieces[count:]
        found += [typed_path(name)] if name.strip() else []
    return found


def absolute(text: str) -> str:
    """Return a list that means the same from any working folder."""
    return os.pathsep.join(dict.fromkeys(os.path.abspath(path) for path in split(text)))


def named() -> list[Path]:
    """Return what is named now."""
    return split(os.environ.get(VARIABLE, ""))


def use(*lists: str) -> None:
    """Have tasks look there, in this order; if all are empty, where they looked before."""
    if any(lists):
        os.environ[VARIABLE] = absolute(os.pathsep.join(filter(None, lists)))


def use_own(path: str) -> None:
    """Name the file or folder that tasks such as `text` train on; empty: there is none."""
    os.environ[OWN_VARIABLE] = os.path.abspath(typed_path(path)) if path else ""


def own() -> Path:
    """Return that file or folder.

    Raises:
        ConfigError: none is named, or it is gone.
    """
    path = os.environ.get(OWN_VARIABLE)
    if not path or not os.path.exists(path):
        problem = (
            f"{path} is not there" if path else "this task trains on files of your own, and none are named"
        )
        raise ConfigError(problem, "add `--data FILE_OR_FOLDER`")
    return Path(path)
