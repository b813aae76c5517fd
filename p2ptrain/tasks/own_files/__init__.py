"""Code shared by the tasks that train on the user's files: `text`, `pictures` and `table`."""

from collections.abc import Iterable
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from p2ptrain.protocol.errors import ConfigError, ManifestError
from p2ptrain.protocol.manifest import SHARED
from p2ptrain.protocol.types import clean
from p2ptrain.tasks.loaders.download import write_stderr
from p2ptrain.trainer.data import folders
from p2ptrain.trainer.recipe import Recipe
from p2ptrain.trainer.task import added_setting

SPLITS, GOLDEN = ("train", "validation", "test"), 0.6180339887498949

LISTED = 8
NAMES_BYTES_MAX = 24_000
"""The limit on all class or column names together, because they must fit in the manifest."""


@dataclass(frozen=True, kw_only=True)
class OwnFilesConfig(Recipe):
    """Settings of a task that trains on the user's files.

    data: `own` if each member brings different files, `same` if all must have identical ones, or `shared` if
        the swarm has the data; see `--share-data`.
    schema, about, digest: derived from the founder's files when the swarm is created.
    source, shards, data_bytes, data_licence: the same for shared data.
    """

    data: str = "own"
    schema: str = ""
    about: str = ""
    digest: str = ""
    source: str = added_setting("")
    shards: str = added_setting("")
    data_bytes: int = added_setting(0)
    data_licence: str = added_setting("")

    def __post_init__(self) -> None:
        super().__post_init__()
        check_choice("data", self.data, ("own", "same", SHARED))
        if self.source and self.data != SHARED:
            raise ManifestError("a data set on the hub is the same for all members", "leave out `data`")


@dataclass(frozen=True, kw_only=True)
class PretrainedConfig(OwnFilesConfig):
    """Settings of a task that can start from a pretrained model.

    model: a Hugging Face repository or a folder.
    revision: the repository's revision; the manifest pins the commit.
    base, base_bytes, licence: derived from the model's files when the swarm is created.
    """

    model: str = ""
    revision: str = ""
    base: str = ""
    base_bytes: int = 0
    licence: str = ""

    @property
    def evaluated_at_once(self) -> int:
        """The batch size for evaluation."""
        return self.batch_size


def check_choice(name: str, value: str, known: Iterable[str]) -> None:
    if value not in known:
        raise ManifestError(f"the setting `{name}` is `{clean(value)}`", f"choose from: {listed(known)}")


def check_range(name: str, value: float, low: float, high: float) -> None:
    if not low <= value <= high:
        raise ManifestError(f"the setting `{name}` is {value}", f"it must be from {low} to {high}")


def check_same(cfg: OwnFilesConfig, digest: str) -> None:
    """Raise ConfigError if the user's files must match the founder's but do not."""
    if cfg.data == "same" and digest != cfg.digest:
        raise ConfigError(
            f"all members need the same data, but {folders.user_data()} differs from the founder's",
            "get the founder's files",
        )


def joined(names: Iterable[str], what: str) -> str:
    """Join names into one setting, one per line. Raises ConfigError if the result is too long."""
    text = "\n".join(names)
    if len(text.encode()) > NAMES_BYTES_MAX:
        raise ConfigError(
            f"the names of the {what} exceed {NAMES_BYTES_MAX:,} bytes", "use fewer or shorter names"
        )
    return text


def listed(names: Iterable[str], limit: int = LISTED) -> str:
    """Format the first few names for a message."""
    shown = [clean(name) for name in names if name]
    return ", ".join(shown[:limit]) + (f" and {len(shown) - limit:,} more" if len(shown) > limit else "")


def notify(line: str) -> None:
    """Write a message to stderr. The daemon copies its trainer's stderr to the log."""
    write_stderr(f"{clean(line, 1000)}\n")


def numbers_of(split: str, count: int) -> npt.NDArray[np.int64]:
    """Return all numbers below `count` that `split_of` gives to a split."""
    shares = np.modf(np.arange(count) * GOLDEN)[0]
    kinds = (shares < 0.1) + 2 * ((shares > 0.5) & (shares < 0.6))
    kinds[:3] = range(min(3, count))
    return np.flatnonzero(kinds == SPLITS.index(split))


def split_of(number: int) -> str:
    """Return the split of the n-th example. Validation and test each get a tenth, with no fixed period."""
    if number < 3:
        return SPLITS[number]
    share = number * GOLDEN % 1
    return "validation" if share < 0.1 else "test" if 0.5 < share < 0.6 else "train"
