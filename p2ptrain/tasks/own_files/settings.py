"""What the tasks of own files have in common: some settings, and how members' files are compared."""

import sys
from collections.abc import Iterable
from dataclasses import dataclass

from p2ptrain.protocol.errors import ConfigError, ManifestError
from p2ptrain.protocol.types import clean
from p2ptrain.trainer.data import folders
from p2ptrain.trainer.recipe import Recipe

LISTED = 8
NAMES_BYTES_MAX = 24_000
"""Of the names of classes or columns: they stand in the manifest, which is small."""


@dataclass(frozen=True, kw_only=True)
class OwnFiles(Recipe):
    """Settings of a task of own files.

    data: `own`: each member brings files of its own; `same`: all need equal ones.
    schema, about, digest: found in the founder's files when the swarm is made.
    """

    data: str = "own"
    schema: str = ""
    about: str = ""
    digest: str = ""

    def __post_init__(self) -> None:
        super().__post_init__()
        check_choice("data", self.data, ("own", "same"))


@dataclass(frozen=True, kw_only=True)
class Pretrained(OwnFiles):
    """Settings of such a task that may begin with a pretrained model.

    model: a repository on Hugging Face, or a folder.
    revision: of the repository; the manifest names the commit.
    base, base_bytes, licence: of the model's files, found when the swarm is made.
    """

    model: str = ""
    revision: str = ""
    base: str = ""
    base_bytes: int = 0
    licence: str = ""


def check_choice(name: str, value: str, known: Iterable[str]) -> None:
    """Demand one of some words. Raises ManifestError."""
    if value not in known:
        raise ManifestError(f"the setting `{name}` is `{clean(value)}`", f"known are: {listed(known)}")


def check_range(name: str, value: float, least: float, most: float) -> None:
    """Demand a number within bounds. Raises ManifestError."""
    if not least <= value <= most:
        raise ManifestError(f"the setting `{name}` is {value}", f"it must be from {least} to {most}")


def check_same(cfg: OwnFiles, digest: str) -> None:
    """Compare the owner's files with the founder's, where they must be equal. Raises ConfigError."""
    if cfg.data == "same" and digest != cfg.digest:
        raise ConfigError(
            f"all members of this swarm need the same data, and {folders.own()} differs from the founder's",
            "get the founder's files",
        )


def joined(names: Iterable[str], what: str) -> str:
    """Return names as one setting, a line each. Raises ConfigError if they are too many."""
    text = "\n".join(names)
    if len(text.encode()) > NAMES_BYTES_MAX:
        raise ConfigError(
            f"the names of the {what} take over {NAMES_BYTES_MAX:,} bytes", "use fewer or shorter"
        )
    return text


def listed(names: Iterable[str], most: int = LISTED) -> str:
    """Return the first few, for people."""
    shown = [clean(name) for name in names if name]
    return ", ".join(shown[:most]) + (f" and {len(shown) - most:,} more" if len(shown) > most else "")


def tell(line: str) -> None:
    """Say something to the owner; a daemon logs what its trainer says."""
    if sys.stderr is not None:
        sys.stderr.write(f"{clean(line, 1000)}\n")
        sys.stderr.flush()


def role_of(number: int) -> str:
    """Return the split of the n-th row or picture: a tenth each is held out, in no fixed period."""
    if number < 3:
        return ("train", "validation", "test")[number]
    share = number * 0.6180339887498949 % 1
    return "validation" if share < 0.1 else "test" if 0.5 < share < 0.6 else "train"
