"""The data folders set by `--data`, `training.data` or the environment. Does not import torch."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from p2ptrain.protocol.errors import ConfigError
from p2ptrain.trainer.data import mix

VARIABLE = "P2PTRAIN_DATA"
"""A list of folders, separated as in PATH. Tasks read it in whichever process they run."""

OWN_VARIABLE = "P2PTRAIN_OWN_DATA"
"""A separate variable, so that a swarm trains only on the files chosen for it."""

HUB_PREFIX = mix.HUB_PREFIX


def parse_path(text: str) -> Path:
    """Parse a pasted path, which may have quotes, surrounding spaces, `~` or variables."""
    if os.path.exists(text):
        return Path(text)
    return Path(os.path.expandvars(os.path.expanduser(text.strip().strip("\"'“”"))))


def split(text: str) -> list[Path]:
    """Split a path list. A separator inside an existing path counts as part of that path."""
    pieces, found = text.split(os.pathsep), []
    while pieces:
        counts = range(len(pieces), 1, -1)
        count = next((n for n in counts if os.path.exists(parse_path(os.pathsep.join(pieces[:n])))), 1)
        name, pieces = os.pathsep.join(pieces[:count]), pieces[count:]
        found += [parse_path(name)] if name.strip() else []
    return found


def absolute(text: str) -> str:
    """Make every path in a list absolute."""
    return os.pathsep.join(dict.fromkeys(os.path.abspath(path) for path in split(text)))


def data_folders() -> list[Path]:
    """Return the configured data folders."""
    return split(os.environ.get(VARIABLE, ""))


def use(*lists: str) -> None:
    """Set the folders that tasks search, in order. Does nothing if all lists are empty."""
    if any(lists):
        os.environ[VARIABLE] = absolute(os.pathsep.join(filter(None, lists)))


def set_user_data(path: str) -> None:
    """Set the file, folder, hub address or mix that tasks such as `text` train on. "" clears it."""
    is_local = path and not (path.startswith(HUB_PREFIX) or mix.is_mix(path))
    os.environ[OWN_VARIABLE] = os.path.abspath(parse_path(path)) if is_local else path


@contextmanager
def using_user_data(path: str) -> Iterator[None]:
    """Call `set_user_data` for a while."""
    before = os.environ.get(OWN_VARIABLE, "")
    set_user_data(path)
    try:
        yield
    finally:
        os.environ[OWN_VARIABLE] = before


def hub_data() -> str:
    """Return the address of the hub data set that the user chose, or ""."""
    chosen = os.environ.get(OWN_VARIABLE, "")
    return chosen if chosen.startswith(HUB_PREFIX) else ""


def mixed_data() -> list[mix.Choice]:
    """Return the sources if the user chose several."""
    chosen = os.environ.get(OWN_VARIABLE, "")
    return mix.choices(chosen) if mix.is_mix(chosen) else []


def user_data() -> Path:
    """Return the user's training file or folder. Raises ConfigError if it is unset or missing."""
    path = os.environ.get(OWN_VARIABLE)
    if mixed_data():
        raise ConfigError(
            "several --data need the task `text`, and data that the swarm shares",
            "add --share-data; or put the files into one folder, and give that",
        )
    if not path or not os.path.exists(path):
        problem = (
            f"{path} does not exist" if path else "this task trains on your own files, but none were given"
        )
        raise ConfigError(problem, "add `--data FILE_OR_FOLDER`")
    return Path(path)
