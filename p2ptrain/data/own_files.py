"""Code shared by the tasks that train on the user's files: `text`, `pictures` and `table`."""

from collections.abc import Iterable
from dataclasses import dataclass

import msgspec

from p2ptrain.data.sources.ledger import Ledger
from p2ptrain.data.sources.reading_report import listed
from p2ptrain.data.sources.rows import Dialect
from p2ptrain.protocol.errors import ConfigError, ManifestError
from p2ptrain.protocol.manifest import SHARED
from p2ptrain.protocol.types import clean
from p2ptrain.system import durable
from p2ptrain.trainer import swarm_files
from p2ptrain.trainer.data import folders
from p2ptrain.trainer.recipe import Recipe
from p2ptrain.trainer.task import added_setting

ENCODINGS_FILE = "encodings"
"""The swarm's file with `Dialect.kept`."""

SAME_PREFIX = "same-"
"""Begins the name of a swarm's file that says which digest stands for the founder's; see `vouch_for`."""

NAMES_BYTES_MAX = 24_000
"""The limit on all class or column names together, because they must fit in the manifest."""


@dataclass(frozen=True, kw_only=True)
class OwnFilesConfig(Recipe):
    """Settings of a task that trains on the user's files.

    data: `own` if each member brings different files, `same` if all must have identical ones, or `shared` if
        the swarm has the data; see `--share-data`.
    schema, about, digest: derived from the founder's files when the swarm is created. A member's files are
        compared with the `digest`.
    source, shards, data_bytes, data_licence: the same for shared data.
    splits: whether files and folders called train, validation or test are those splits.
    subset: of a data set on the hub, as `NAME`; or as `NAME:SPLIT` or `:SPLIT`, with the split to train on.
    reader: derived: it numbers the rules by which a text is read, so that a swarm keeps its held-out text.
    """

    data: str = "own"
    schema: str = ""
    about: str = ""
    digest: str = ""
    source: str = added_setting("")
    shards: str = added_setting("")
    data_bytes: int = added_setting(0)
    data_licence: str = added_setting("")
    splits: bool = added_setting(True)
    subset: str | int = added_setting("")
    reader: int = added_setting(0)

    def __post_init__(self) -> None:
        super().__post_init__()
        check_choice("data", self.data, ("own", "same", SHARED))
        if self.source and self.data != SHARED:
            raise ManifestError("a data set on the hub is the same for all members", "leave out `data`")

    def ledger(self, kind: str) -> Ledger | None:
        """Return where this member's splits are remembered.

        Other data is the same for all, and fixed. It has a ledger only if a migration has written one.
        """
        ledger = Ledger.of_swarm(kind)
        return ledger if ledger and (self.data == "own" or ledger.file.exists()) else None


class HasGroups:
    """What the setting `groups` of tables and pictures means."""

    groups: str | int | bool
    data: str
    schema: str

    @property
    def has_no_groups(self) -> bool:
        return str(self.groups).casefold() in ("none", "off", "no", "false")

    @property
    def holds_groups(self) -> bool:
        """Whether a first reading holds out whole groups. Members with the same files must agree on that."""
        return self.data != "same" or bool(self.groups) or not self.schema

    def pinned_groups(self, default: str, *, are_held: bool) -> dict[str, str]:
        """Return the setting for a new swarm's manifest, if its members must agree on that."""
        return {"groups": default} if are_held and self.data == "same" and not self.groups else {}


@dataclass(frozen=True, kw_only=True)
class DialectConfig(OwnFilesConfig):
    """Settings for files whose form cannot be guessed.

    encoding: of the files that are not Unicode, such as cp1251 or shift_jis.
    header: the line of a table's header; with 0 there is none, and the columns are called 1, 2, 3.
    quotes: whether quotes in a CSV file enclose cells, or are text.
    sheet: the sheet of a workbook.
    """

    encoding: str = added_setting("")
    header: int | None = added_setting(None)
    quotes: bool | None = added_setting(None)
    sheet: str | int = added_setting("")

    def __post_init__(self) -> None:
        super().__post_init__()
        check_range("header", self.header or 0, 0, 10_000)
        try:
            b"a".decode(self.encoding or "ascii", "replace")
        except LookupError, ValueError:
            hint = "try cp1250, cp1251, cp1252, shift_jis, gbk, big5 or cp949"
            raise ManifestError(f"there is no encoding `{clean(self.encoding)}`", hint) from None

    @property
    def dialect(self) -> Dialect:
        files = swarm_files.folder_in_use()
        kept = {}
        if files and (file := files / ENCODINGS_FILE).exists():
            kept = msgspec.json.decode(file.read_bytes(), type=dict[str, str])
        return Dialect(self.encoding, self.header, self.quotes, str(self.sheet), tuple(kept.items()))


@dataclass(frozen=True, kw_only=True)
class PretrainedConfig(OwnFilesConfig):
    """Settings of a task that can start from a pretrained model.

    model: a Hugging Face repository or a folder.
    revision: the repository's revision; the manifest pins the commit.
    base, base_bytes, licence, licence_link: derived from the model's files when the swarm is created.
    """

    model: str = ""
    revision: str = ""
    base: str = ""
    base_bytes: int = 0
    licence: str = ""
    licence_link: str = added_setting("")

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
    files = swarm_files.folder_in_use()
    is_vouched_for = files and (files / f"{SAME_PREFIX}{digest}").exists()
    if cfg.data == "same" and digest != cfg.digest and not is_vouched_for:
        raise ConfigError(
            f"all members need the same data, but {folders.user_data()} differs from the founder's",
            "get the founder's files",
        )


def vouch_for(digest: str) -> None:
    """Let `check_same` accept a digest. The caller has checked the signed one by the rule that made it."""
    if files := swarm_files.folder_in_use():
        durable.mark(files / f"{SAME_PREFIX}{digest}")


def joined(names: Iterable[str], what: str) -> str:
    """Join names into one setting, one per line. Raises ConfigError if the result is too long."""
    text = "\n".join(names)
    if len(text.encode()) > NAMES_BYTES_MAX:
        raise ConfigError(
            f"the names of the {what} exceed {NAMES_BYTES_MAX:,} bytes", "use fewer or shorter names"
        )
    return text
