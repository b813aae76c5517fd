"""Turns the user's table, or their training and test tables, into rows of numbers, each in a split."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
import pyarrow as pa
from msgspec.structs import replace

from p2ptrain.data.loaders.files import walk
from p2ptrain.data.sources import hub_files, splits
from p2ptrain.data.sources.cells import Spelling, column_key
from p2ptrain.data.sources.encoding import suffix_of
from p2ptrain.data.sources.groups import Groups
from p2ptrain.data.sources.limits import SUBSET_HINT
from p2ptrain.data.sources.reading_report import PLACES, ReadingReport, listed
from p2ptrain.data.sources.rows import Dialect
from p2ptrain.data.table_schema import ColumnSpec, TableSchema
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.limits import GIB
from p2ptrain.tasks.table import grouping, reading, timing
from p2ptrain.tasks.table.columns import ParsedColumn, parse_columns
from p2ptrain.tasks.table.config import Config, ignored_columns
from p2ptrain.tasks.table.grouping import Grouping
from p2ptrain.tasks.table.reading import RawColumn, RawTable
from p2ptrain.tasks.table.timing import Timing
from p2ptrain.trainer.data import folders

Rows = npt.NDArray[np.float32]

ROWS_MIN, INPUT_BYTES_MAX = 20, 4 * GIB
SAMPLE_ROWS = 10_000

CACHED_ROWS = 16_384
"""So many keys stay in the processor's cache from column to column."""


def find(source: Path, report: ReadingReport, *, by_name: bool = True) -> dict[Path, int]:
    """Return the file itself, or a folder's tables, each with its split. Raises ConfigError."""
    present, known = list(walk(source)), reading.SUFFIXES
    found = [one for one in present if one == source or (suffix_of(one) in known and one.name[:2] != "~$")]
    named = dict(zip(found, splits.splits_of_files(source, found), strict=True))
    if splits.TRAIN in named.values():
        named = {file: split for file, split in named.items() if split is not None}
    if not named or list(named.values()).count(None) > 1:
        raise ConfigError(
            f"{source} holds {len(found)} tables: {listed(one.name for one in found) or 'no CSV or xlsx'}",
            "choose one file, or call them train, validation and test",
        )
    for file in (one for one in present if one not in named):
        report.leave_out("file", "its name is no split's" if file in found else "not a table", file.name)
    return {file: (named[file] or 0) * by_name for file in sorted(named, key=lambda one: named[one] or 0)}


class OwnTable:
    """The rows of all files, one after another. Raises ConfigError.

    grouping, timing: the columns of the rows' groups and times, if `read_own_table` has found them.
    given: the split of the file that each row is from.
    used: the numbers of the rows that `rows` last returned.
    """

    grouping: Grouping | None = None
    timing: Timing | None = None
    used: splits.Numbers

    def __init__(
        self, files: dict[Path, int], target: str, how: Dialect, spelling: Spelling, report: ReadingReport
    ) -> None:
        self.account = report
        tables: dict[Path, RawTable] = {}
        for file, split in files.items():
            try:
                tables[file] = reading.read_table(file, (target,), how)
            except reading.NoHeaderError:
                if split == splits.TRAIN:
                    raise
                report.leave_out("file", f"it has no column `{target}`", file.name)
        self._prefixes = [f"{file.name} " if len(files) > 1 else "" for file in tables]
        for prefix, table in zip(self._prefixes, tables.values(), strict=True):
            entries = table.account.entries.items()
            report.extend(
                ReadingReport({at: replace(e, places=[prefix + p for p in e.places]) for at, e in entries})
            )
        counts = [len(one.lines) for one in tables.values()]
        if sum(counts) < ROWS_MIN:
            problem = f"{next(iter(files))} has {sum(counts)} rows, but training needs at least {ROWS_MIN}"
            raise ConfigError(problem, "; ".join(report.lines()) or "use a longer table")
        self._ends, self.given = np.cumsum(counts), np.repeat([files[one] for one in tables], counts)
        self._lines = np.concatenate([one.lines for one in tables.values()])
        self.columns = parse_columns(_joined(tables), spelling)

    def rows(self, schema: TableSchema, *, keeps_outliers: bool = False) -> Rows:
        """Return float32 of shape (rows, inputs + 2): the inputs, the target and the split's number.

        Each row is split by itself here; `splitting.py` has the last word.
        """
        values: Rows = self.values(schema, keeps_outliers=keeps_outliers)
        kept = np.flatnonzero(~np.isnan(values[-2]))
        values = values if len(kept) == len(self._lines) else values.take(kept, 1)
        # A column that was added later must not move rows to another split.
        inputs = values[: sum(not one.is_optional for one in schema.inputs)]
        values[-1] = self._split(
            inputs, kept, values[-2].astype(np.int64) if schema.target.categories else None
        )
        is_used = values[-1] != splits.LEFT_OUT
        if splits.TRAIN not in values[-1]:
            raise ConfigError("no row is left for training", "; ".join(self.account.lines()))
        self.used = kept[is_used]
        return (values if is_used.all() else values.compress(is_used, 1)).T

    def groups(self, cfg: Config) -> Groups | None:
        """Return the groups of the rows that `rows` last returned."""
        return self.grouping and self.grouping.of_rows(self.used, cfg)

    def ignored(self, cfg: Config) -> list[str]:
        """Return the keys of the columns that the model is not meant to see."""
        return [*ignored_columns(cfg), *([column_key(self.grouping.name)] if self.grouping else [])]

    def values(self, schema: TableSchema, *, keeps_outliers: bool) -> Any:
        """Return float32 of shape (inputs + 2, all rows), with room for the splits in its last line."""
        specs, count = (*schema.inputs, schema.target), len(self._lines)
        if 4 * count * sum(one.width for one in schema.inputs) > INPUT_BYTES_MAX:
            raise ConfigError("the table would take over 4 GiB of memory", SUBSET_HINT)
        values = np.empty((len(specs) + 1, count), np.float32)
        columns = [self._column(spec) for spec in specs]

        def fill(at: int) -> splits.Numbers:
            values[at] = columns[at].read(specs[at], quietly=True)
            return np.flatnonzero(np.isnan(values[at]))

        with ThreadPoolExecutor(reading.THREADS) as threads:
            empty = list(threads.map(fill, range(len(specs))))
        for spec, column, gaps in zip(specs, columns, empty, strict=True):
            if spec is schema.target:
                reason = f"`{spec.name}` is {column.spelt(gaps)}; `--set missing=a,b` lists what means empty"
                self.account.leave_out("row", reason, *self._places(gaps), count=len(gaps))
            elif not spec.is_part and len(gaps := column.filled(gaps)):
                self.account.note("cell", column.explain(spec, gaps), *self._places(gaps), count=len(gaps))
        if schema.edition > 1 and not keeps_outliers:
            self._empty_wrong_cells(values, specs, columns)
        return values

    def _empty_wrong_cells(
        self, values: Any, specs: tuple[ColumnSpec, ...], columns: list[ParsedColumn]
    ) -> None:
        """One such cell in the target would outweigh all other rows."""
        with ThreadPoolExecutor(reading.THREADS) as threads:
            found = list(threads.map(ParsedColumn.wrong_cells, columns, specs))
        for at, (spec, column, wrong) in enumerate(zip(specs, columns, found, strict=True)):
            values[at, wrong] = np.nan
            why = f"`{spec.name}` is {column.spelt(wrong)}, far outside its other values"
            why += "; `--set outliers=true` keeps such cells"
            if spec is specs[-1]:
                self.account.leave_out("row", why, *self._places(wrong), count=len(wrong))
            else:
                self.account.note(
                    "cell", f"empty for the model, as {why}", *self._places(wrong), count=len(wrong)
                )

    def _column(self, spec: ColumnSpec) -> ParsedColumn:
        if spec.is_optional and column_key(spec.name) not in self.columns:
            cells = pa.chunked_array([pa.repeat("", len(self._lines))])
            return ParsedColumn(RawColumn(spec.name, cells=cells), "")
        return self.columns[column_key(spec.name)]

    def _split(self, inputs: Any, kept: splits.Numbers, classes: Any) -> splits.Numbers:
        """Return each row's split, and note duplicates.

        Rows are duplicates if the model cannot tell them apart.
        """
        by_place = repeat_by_chance(inputs)
        keys = kept if by_place else keys_of(inputs)
        found, repeated = splits.assign(keys, self.given[kept])
        if self.timing and not self.given.any():
            of_kept = self.timing._replace(times=self.timing.times[kept])
            found = timing.with_newest_tested(found, of_kept, keys, classes)
        if by_place:
            what = "duplicates by chance, as the columns have few values; they are split like others"
            self.account.note("row", what, count=len(kept) - len(np.unique(keys_of(inputs))))
        leaked = kept[found == splits.LEFT_OUT]
        self.account.leave_out("row", splits.LEAKED, *self._places(leaked), count=len(leaked))
        self.account.note("row", splits.REPEATED, *self._places(kept[repeated]), count=len(repeated))
        return found

    def _places(self, rows: Any) -> list[str]:
        return [
            f"{self._prefixes[self._ends.searchsorted(at, 'right')]}line {self._lines[at]}"
            for at in rows[:PLACES]
        ]


def _joined(tables: dict[Path, RawTable]) -> RawTable:
    first, *others = tables.values()
    if not others:
        return first
    for file, table in tables.items():
        if differing := listed(sorted(table.columns.keys() ^ first.columns.keys())):
            raise ConfigError(
                f"{file.name} differs from the training table in {differing}", "use the same columns"
            )
    chunks = {
        key: [at for one in tables.values() for at in one.columns[key].cells.chunks] for key in first.columns
    }
    return first._replace(
        columns={
            key: RawColumn(one.name, cells=pa.chunked_array(chunks[key], pa.string()))
            for key, one in first.columns.items()
        }
    )


def keys_of(inputs: Any) -> splits.Numbers:
    """Hash each row of float32 values of shape (columns, rows)."""
    keys = np.zeros(inputs.shape[1], np.uint64)
    for first in range(0, len(keys), CACHED_ROWS):
        some = keys[first : first + CACHED_ROWS]
        for column in inputs[:, first : first + CACHED_ROWS]:
            some += column.view(np.uint32)
            some *= splits.MIX
            some ^= some >> np.uint64(29)
    return keys.view(np.int64)


def repeat_by_chance(inputs: Any) -> bool:
    """Return whether even independent columns would repeat most rows, as sex, class and port do.

    Holding out all equal rows would then hide whole kinds of rows from the model.
    """
    equals = float(inputs.shape[1] - 1)
    for column in inputs[:, :: 1 + inputs.shape[1] // SAMPLE_ROWS]:
        counts = np.unique(column, return_counts=True)[1]
        equals *= (counts * (counts - 1)).sum() / max(1, len(column) * (len(column) - 1))
        if equals < 1:
            return False
    return True


def table_files(cfg: Config, report: ReadingReport) -> dict[Path, int]:
    """Return this member's files, each with its split. A table on the hub is downloaded."""
    source = hub_files.download_table(cfg.source, str(cfg.subset)) if cfg.source else folders.user_data()
    return find(source, report, by_name=cfg.splits)


def read_own_table(cfg: Config) -> OwnTable:
    files = table_files(cfg, report := ReadingReport())
    table = OwnTable(files, str(cfg.target), cfg.dialect, cfg.spelling, report)
    table.grouping = grouping.find(cfg, table.columns)
    table.timing = timing.find(cfg, table.columns)
    return table
