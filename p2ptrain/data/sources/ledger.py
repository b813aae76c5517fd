"""Stores the split of every example that a swarm has read here. `dividing.py` has the rules that use it.

The ledger lies among the swarm's files, and is never sent to anybody. Once a trainer has used it, a copy lies
beside the checkpoint. The copy replaces a ledger that is damaged, missing or older, and it goes with the
weights when a stage ends.
"""

import secrets
import zlib
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
from filelock import FileLock
from msgspec import UNSET, Struct, UnsetType
from msgspec.structs import asdict

from p2ptrain.coordination.result import OTHER_DATA, Result
from p2ptrain.data.sources.reading_report import notify
from p2ptrain.data.sources.splits import LEFT_OUT, TRAIN, Numbers, are_among
from p2ptrain.system import durable
from p2ptrain.trainer import data_record, swarm_files

NEW = -1
"""Stands for the split of an example that may go to any."""

ENTRY = np.dtype([("key", "<i8"), ("split", "i1"), ("is_present", "?")])

DAMAGED = "the ledger of held-out examples was damaged or missing"
CHANGED = "your files have changed, and no held-out example can be recognised"

_DATA_RECORD = f"checkpoint/{data_record.FILE}"
"""A run has this file, or a result, only if a trainer that keeps a ledger has read the data."""


class _NodeRecord(Struct, frozen=True):
    """What `home/result.py` stores of a member's own result. Its file may have only the swarm's outcome."""

    result: Result = Result()
    goal: str = ""


_consulted: dict[Path, Path] = {}
"""The folders of swarms' files whose ledgers must not change, each with the checkpoint that is scored."""


class Passage(Struct, frozen=True, array_like=True):
    """Held-out text. `record` is the key of its document, and `is_whole` whether all of that is held out.

    source: the key of the path that it was read from; 0 if that is not known.
    """

    text: bytes
    split: int
    record: int = 0
    is_whole: bool = False
    source: int = 0


class Entries(Struct):
    """A ledger's file.

    table: an `ENTRY` for each example, sorted by key. `is_present` says whether the last reading had it.
    prints: what is left of some held-out examples after an edit, by key; see `dividing.Likeness`.
    classes: the keys of all classes that have been read.
    holds_groups: the first reading held out whole groups, if it found any.
    lost: why it is not known what was trained on; usually empty.
    passages, shingles, sources: a text's held-out passages, a sample of its trained ones, and its paths.
    origin, latest: identify the first and the last reading of a text.
    name: tells this ledger from others, in the names of cached files.
    is_used: a trainer has read it, or may have. Until then, every reading is the first.
    serial, checksum: the number of times that it was written, and of all else. Both 0 means unchecked.
    is_stale: it may lack examples that were trained on, as in a backup. That ends with the next reading.
    cohorts: the keys of the pictures that were summarised together; see `tasks/pictures/cohorts.py`.
        While it is unset, the checksum leaves it out.
    """

    table: bytes = b""
    passages: list[Passage] = []
    origin: str = ""
    latest: str = ""
    name: str = msgspec.field(default_factory=lambda: secrets.token_hex(8))
    prints: dict[int, bytes] = {}
    classes: list[int] = []
    holds_groups: bool = False
    lost: str = ""
    shingles: bytes = b""
    sources: list[int] = []
    is_used: bool = True
    serial: int = 0
    checksum: int = 0
    is_stale: bool = False
    cohorts: list[list[int]] | UnsetType = UNSET

    @property
    def known(self) -> Any:
        return np.frombuffer(self.table, ENTRY)

    def splits_of(self, keys: Numbers) -> Numbers:
        """Return the split of each key, or `NEW`."""
        known = self.known
        if not len(known):
            return np.full(len(keys), NEW)
        order = keys.argsort()  # sorted keys are found many times sooner
        at = np.empty_like(order)
        at[order] = np.searchsorted(known["key"], keys[order]).clip(max=len(known) - 1)
        return np.asarray(np.where(known["key"][at] == keys, known["split"][at], NEW), np.int64)

    def lacks_trained(self, keys: Numbers) -> bool:
        """Return whether an example that was ever trained on may be missing among these."""
        known = self.known
        trained = known["key"][known["split"] == TRAIN]
        return self.is_stale or not are_among(trained, np.sort(keys)).all()

    def add(self, keys: Numbers, found: Any) -> None:
        """Enter a reading. What has been trained on once stays training data."""
        old = self.known.copy()
        old["is_present"] = False
        new = np.empty(len(keys), ENTRY)
        new["key"], new["split"], new["is_present"] = keys, found, True
        both = np.concatenate([old, new[found != LEFT_OUT]])
        both = both[both["key"].argsort()]
        starts = np.flatnonzero(np.append(True, both["key"][1:] != both["key"][:-1]))
        merged = both[starts]
        merged["split"] = np.minimum.reduceat(both["split"], starts)
        merged["is_present"] = np.maximum.reduceat(both["is_present"], starts)
        self.table = merged.tobytes()
        self.is_stale = False

    def forget_held_out(self, keys: Numbers) -> None:
        """Take these out, unless they are training data or the last reading had them."""
        known = self.known
        is_gone = are_among(known["key"], np.sort(keys)) & (known["split"] != TRAIN) & ~known["is_present"]
        self.table = known[~is_gone].tobytes()

    def summed(self) -> int:
        """A struct's encoding has a longer header from 16 fields on, also if some are unset."""
        given = {name: one for name, one in asdict(self).items() if one is not UNSET}
        return zlib.crc32(msgspec.msgpack.encode(given | {"checksum": 0}))


def only_consult(files: Path, checkpoint: Path | None) -> None:
    """Keep this process from changing a swarm's ledgers, as it only looks at files. None ends that."""
    _consulted.pop(files, None)
    if checkpoint is not None:
        _consulted[files] = checkpoint


@dataclass(frozen=True)
class Ledger:
    """One swarm's ledger for one kind of example. With `scored`, see `only_consult`."""

    file: Path
    scored: Path | None = None

    @classmethod
    def of_swarm(cls, kind: str) -> Ledger | None:
        """Return that of this process's swarm; None if it has none."""
        folder = swarm_files.folder_in_use()
        if folder is None:
            return None
        return cls(folder / f"{swarm_files.LEDGER_PREFIX}{kind}", _consulted.get(folder))

    @property
    def _run(self) -> Path:
        """The swarm's folder. Files that only stand in for a swarm's have none around them."""
        return self.file.parent.parent

    @property
    def _copy(self) -> Path:
        return (
            self._run
            / "checkpoint"
            / self.file.name.replace(swarm_files.LEDGER_PREFIX, swarm_files.COPY_PREFIX)
        )

    def _has(self, *patterns: str) -> bool:
        return self._copy.parent.is_dir() and any(any(self._run.glob(one)) for one in patterns)

    def _result(self) -> Result | None:
        """Return None if no result was recorded here. A damaged one counts as empty."""
        try:
            stored = durable.read(self._run / "result", _NodeRecord, msgspec.msgpack)
        except OSError:
            return Result()
        return stored.result if stored and stored != _NodeRecord() else None

    @property
    def _has_trained(self) -> bool:
        has_result = self._copy.parent.is_dir() and self._result() is not None
        return has_result or self._has("checkpoint/checkpoint*", "stages", _DATA_RECORD)

    @property
    def _was_read(self) -> bool:
        """Whether a ledger has been kept here. A result that has yet to be measured does not show that."""
        result = self._result() if self._copy.parent.is_dir() else None
        return (result is not None and result.data != OTHER_DATA) or self._has(_DATA_RECORD)

    @property
    def _is_unused(self) -> bool:
        """Whether this is a swarm that has not trained here yet."""
        return self._copy.parent.is_dir() and not self._has_trained

    def read(self) -> Entries:
        if self.scored not in (None, self._copy.parent) and (past := _decode(self.scored / self._copy.name)):
            return past
        files = [self._copy, *self._run.glob(f"stages/*/checkpoint/{self._copy.name}")]
        copies = list(filter(None, map(_decode, files)))
        own = _decode(self.file)
        newest = max(filter(None, [own, *copies]), key=lambda one: one.serial, default=None)
        if newest is None or (self._is_unused and not newest.is_used):
            return self._first(is_damaged=newest is None and (self.file.exists() or self._copy.exists()))
        newest.is_stale |= newest.is_used and newest.serial > 0 and self._copy.parent.is_dir() and not copies
        return newest

    def _first(self, *, is_damaged: bool) -> Entries:
        """Return the entries before a first reading."""
        if self._was_read or (is_damaged and not self._is_unused):
            notify(f"{self.file} is {'damaged' if is_damaged else 'missing'}")
            return Entries(lost=DAMAGED, holds_groups=True)
        return Entries(
            lost=CHANGED if self.file.with_name(swarm_files.UNKNOWN_LEDGER).exists() else "",
            holds_groups=not self._has("checkpoint/checkpoint*"),  # a swarm from before the ledger
            is_used=False,
        )

    @contextmanager
    def changing(self) -> Iterator[Entries]:
        """Yield the entries, and store them where they have changed. Raises OSError."""
        if self.scored is not None:
            yield self.read()
            return
        durable.make_folder(self.file.parent)
        with FileLock(self.file.with_name(f".{self.file.name}.lock")):
            entries = self.read()
            yield entries
            entries.is_used |= swarm_files.ask_daemon is not None or self._has_trained
            if entries.checksum != entries.summed():
                entries.serial += 1
                entries.checksum = entries.summed()
            content = msgspec.msgpack.encode(entries)
            _write(self.file, content)
            if entries.is_used and self._copy.parent.is_dir():
                _write(self._copy, content)


def _decode(file: Path) -> Entries | None:
    """Return None if the file is missing or damaged."""
    try:
        entries = durable.read(file, Entries, msgspec.msgpack)
    except OSError:
        return None
    if entries is None:
        return None
    is_unchecked = not (entries.serial or entries.checksum)
    is_whole = is_unchecked or entries.checksum == entries.summed()
    return entries if is_whole and not len(entries.table) % ENTRY.itemsize else None


def _write(file: Path, content: bytes) -> None:
    """A full disk must not keep the model from being used, and no daemon trains on one."""
    with suppress(OSError):
        if file.read_bytes() == content:
            return
    with suppress(OSError):
        durable.write(file, content)
