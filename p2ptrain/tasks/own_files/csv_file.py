"""Splits a CSV file into columns of text, without title rows, empty rows and columns, or totals.

Arrow splits a regular file, ten times faster than the module `csv`. The latter takes over if rows differ in
length or quotes are odd, and can say in which line.
"""

import csv
import io
import re
import sys
from collections import Counter
from collections.abc import Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from itertools import islice
from pathlib import Path
from typing import IO, Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.csv

from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.limits import GIB, MIB
from p2ptrain.tasks.loaders.files import UnusableFileError, open_text, walk
from p2ptrain.tasks.own_files import listed
from p2ptrain.tasks.own_files.cells import column_key, tidy
from p2ptrain.trainer.activity import doing

BYTES_MAX, CELLS_MAX, COLUMNS_MAX = GIB, 10**8, 2000
SEPARATORS = "\t;,|"
HEADER_ROWS_MAX = 50
UNIT = re.compile(r"|[-$€£%]|\[.*\]|\(.*\)")
SUBSET_HINT = "train on a subset"

SUMS = ("total", "grand total", "sum")

SWITCH_S = 1e-4
"""Each call of Arrow must wait this long to get the GIL back from a busy thread."""

BLOCK_BYTES, BLOCK_CELLS = 2 * MIB, 200_000

Block = list[Any]
"""Some rows, as an Arrow array of strings for each cell of the header."""


class RawColumn(NamedTuple):
    """`cells` is a chunked Arrow array of strings, one for each row."""

    name: str
    cells: Any

    @classmethod
    def of(cls, name: str, *texts: str) -> "RawColumn":
        return cls(name, pa.chunked_array([texts], pa.string()))

    @property
    def texts(self) -> dict[str, int]:
        """The number of each distinct cell. This and `codes` are for released programs."""
        return {text: code for code, text in enumerate(self.cells.unique().to_pylist())}

    @property
    def codes(self) -> list[int]:
        return list(map(self.texts.__getitem__, self.cells.to_pylist()))


_ahead: dict[tuple[Path, str, int], Future[tuple[dict[str, RawColumn], str]]] = {}


class _IrregularError(Exception):
    """Arrow cannot split this file, or would do so otherwise than `csv`."""


def find(source: Path) -> Path:
    """Return the file itself, or a folder's only table. Raises ConfigError."""
    found = [one for one in walk(source) if one == source or one.suffix.lower() in (".csv", ".tsv")]
    if len(found) != 1:
        raise ConfigError(f"{source} holds {len(found)} CSV files", "choose one file")
    return found[0]


def read(source: Path, target: str) -> tuple[dict[str, RawColumn], str]:
    """Return the columns by `column_key`, and the separator. The header is the row that names the target.

    Raises:
        ConfigError: there is no such row, the file is too large, or a row does not match the header.
    """
    file = find(source)
    begun = _ahead.pop((file, target, file.stat().st_mtime_ns), None) if _ahead else None
    return begun.result() if begun else _read_any(file, target)


@contextmanager
def reading_ahead(source: Path, target: str) -> Iterator[None]:
    """Begin the next `read` on another core, while this one imports torch."""
    before = sys.getswitchinterval()
    sys.setswitchinterval(SWITCH_S)
    try:
        with ThreadPoolExecutor(1) as thread:
            if source.is_file():
                _ahead[source, target, source.stat().st_mtime_ns] = thread.submit(_read_any, source, target)
            yield
    finally:
        _ahead.clear()
        sys.setswitchinterval(before)


def _read_any(file: Path, target: str) -> tuple[dict[str, RawColumn], str]:
    try:
        return _read(file, target, is_regular=True)
    except _IrregularError:
        return _read(file, target, is_regular=False)


def release(columns: dict[str, Any]) -> None:
    """Empty a table, and return its memory, which Arrow would keep for itself."""
    columns.clear()
    pa.default_memory_pool().release_unused()


def _read(file: Path, target: str, *, is_regular: bool) -> tuple[dict[str, RawColumn], str]:
    with open_text(file) as stream, doing(f"reading {file.name}", file.stat().st_size) as activity:
        if activity.total > BYTES_MAX:
            raise UnusableFileError("it is over 1 GiB", SUBSET_HINT)
        separator, before = _find_header(stream.read(MIB), target)
        stream.seek(0)
        reader = csv.reader(stream, delimiter=separator, skipinitialspace=True)
        try:
            header = next(islice(reader, before, None))
            table = _Table(header, target)
            table.add(row for row in islice(reader, 1) if not all(UNIT.fullmatch(one.strip()) for one in row))
            while not is_regular and table.add(islice(reader, BLOCK_CELLS // len(header))):
                activity.done = table.text_bytes
            for block in _split_regular(stream, separator, len(header)) if is_regular else ():
                table.add_block(block)
                activity.done = table.text_bytes
        except (csv.Error, UnusableFileError) as error:
            hint = getattr(error, "hint", "look for a quote that is never closed")
            line = "" if hint == SUBSET_HINT else f"line {reader.line_num}: "
            raise UnusableFileError(f"{line}{error}", hint) from None
    return table.columns(), separator


def _find_header(head: str, target: str) -> tuple[str, int]:
    """Return the separator and the number of rows above the header."""
    candidates = []
    for separator in SEPARATORS:
        try:
            rows = list(
                islice(
                    csv.reader(io.StringIO(head), delimiter=separator, skipinitialspace=True), HEADER_ROWS_MAX
                )
            )
        except csv.Error:
            continue
        for at, row in enumerate(rows):
            names = [tidy(one) for one in row if tidy(one)]
            has_target = len(names) > 1 and column_key(target) in map(column_key, names)
            worded = sum(any(map(str.isalpha, one)) for one in names)
            candidates.append((has_target, len(names) if has_target else worded, -at, separator, names))
    has_target, _, above, separator, names = max(candidates, default=(False, 0, 0, "", []))
    if not has_target:
        problem = f"the table has no column `{target}`" if target else "no target column was given"
        raise ConfigError(
            problem, f"give `--set target=NAME`; the columns are: {listed(names, 40) or 'none'}"
        )
    return separator, -above


class _Utf8(io.RawIOBase):
    """The rest of a text, whatever its encoding."""

    def __init__(self, stream: IO[str]) -> None:
        self._stream, self._left = stream, b""

    def readable(self) -> bool:
        return True

    def read(self, size: int = -1) -> bytes:
        data = self._left + self._stream.read(max(0, size - len(self._left))).encode(errors="replace")
        self._left = data[size:]
        return data[:size]


def _split_regular(stream: IO[str], separator: str, width: int) -> Iterator[Block]:
    names = list(map(str, range(width)))
    try:
        batches = pyarrow.csv.open_csv(
            _Utf8(stream),
            pyarrow.csv.ReadOptions(column_names=names, block_size=BLOCK_BYTES, use_threads=False),
            pyarrow.csv.ParseOptions(delimiter=separator, newlines_in_values=True),
            pyarrow.csv.ConvertOptions(column_types=dict.fromkeys(names, pa.string()), check_utf8=False),
        )
        with ThreadPoolExecutor(1) as thread:  # the next block is split while this one is checked
            coming = thread.submit(next, batches, None)
            while (batch := coming.result()) is not None:
                coming = thread.submit(next, batches, None)
                yield [_checked(cells) for cells in batch.columns]
    except pa.ArrowInvalid:
        raise _IrregularError from None


def _checked(cells: Any) -> Any:
    """Skip the spaces after a separator. Arrow takes a quote after those for text, and lets one stay open."""
    if (pc.max(pc.binary_length(cells)).as_py() or 0) > csv.field_size_limit():
        raise _IrregularError
    if b" " not in (cells.buffers()[2] or pa.py_buffer(b"")).to_pybytes():
        return cells
    cells = pc.ascii_ltrim(cells, " ")
    if pc.any(pc.starts_with(cells, '"')).as_py():
        raise _IrregularError
    return cells


class _Table:
    """Collects the rows that hold data. Raises UnusableFileError, or csv.Error for an open quote."""

    def __init__(self, header: list[str], target: str) -> None:
        self._header, self._rows, self.text_bytes = header, 0, 0
        self._chunks: dict[int, list[Any]] = {at: [] for at, name in enumerate(header) if column_key(name)}
        if len(self._chunks) > COLUMNS_MAX:
            raise UnusableFileError(f"there are over {COLUMNS_MAX:,} columns", SUBSET_HINT)
        twice, times = Counter(column_key(header[at]) for at in self._chunks).most_common(1)[0]
        if times > 1:
            raise UnusableFileError(f"{times} columns are called `{twice}`", "rename one")
        self._target_is_first = column_key(header[0]) == column_key(target)

    def add(self, rows: Iterable[list[str]]) -> bool:
        """Add rows of any length, and return whether there were any."""
        width, padded = len(self._header), []
        for row in rows:
            if len(row) > width and "".join(row[width:]).strip():
                hint = "put quotes around cells that contain the separator"
                raise UnusableFileError(f"it has {len(row)} cells, but the header has {width}", hint)
            if row and len(row) < width and row[-1].count("\n") > 1:
                raise csv.Error("a cell spans several rows")
            padded.append(row if len(row) == width else (row + [""] * width)[:width])
        if padded:
            self.add_block([pa.array(cells, pa.string()) for cells in zip(*padded, strict=True)])
        return bool(padded)

    def add_block(self, block: Block) -> None:
        self._rows += len(block[0])
        if self._rows * len(self._chunks) > CELLS_MAX:
            raise UnusableFileError(f"there are over {CELLS_MAX:,} cells", SUBSET_HINT)
        unusual = self._unusual(block)
        rows = zip(*(cells.take(unusual).to_pylist() for cells in block), strict=True)
        is_kept = np.ones(len(block[0]), bool)
        is_kept[unusual] = [self._holds_data(list(row)) for row in rows]
        for at, chunks in self._chunks.items():
            chunks.append(block[at] if is_kept.all() else block[at].filter(is_kept))
        self.text_bytes += sum(cells.nbytes - 3 * len(cells) for cells in block)

    def _unusual(self, block: Block) -> Any:
        """Return the indices of all rows that may hold no data, and of few others."""
        first = pc.ascii_lower(pc.ascii_trim(block[0], " :"))
        is_label = pc.is_in(first, pa.array(SUMS))
        is_label = pc.or_(is_label, pc.equal(block[0], self._header[0]))
        is_blank = None
        for cells in block[1:]:
            blank = pc.or_(pc.equal(cells, ""), pc.utf8_is_space(cells))
            is_blank = blank if is_blank is None else pc.and_(is_blank, blank)
            if not pc.any(is_blank).as_py():  # usually after one column
                break
        return np.flatnonzero(pc.or_(is_label, is_blank).to_numpy(zero_copy_only=False))

    def _holds_data(self, row: list[str]) -> bool:
        is_remark = self._target_is_first and not "".join(row[1:]).strip()
        is_sum = row[0].strip(" :").lower() in SUMS and "" in row
        return bool("".join(row).strip()) and row != self._header and not (is_remark or is_sum)

    def columns(self) -> dict[str, RawColumn]:
        named = ((self._header[at], pa.chunked_array(one, pa.string())) for at, one in self._chunks.items())
        return {column_key(name): RawColumn(tidy(name), cells) for name, cells in named}
