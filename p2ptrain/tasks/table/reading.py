"""Reads a table as columns of text, and accounts for titles, empty rows, repeated headers and totals.

Arrow splits a regular CSV file, ten times faster than `rows.py`. The latter takes over if rows differ in
length, span lines, have odd quotes or mix encodings.
"""

import io
import os
import re
from collections import Counter, deque
from collections.abc import Collection, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import cached_property, partial
from itertools import chain, islice
from pathlib import Path
from typing import IO, Any, NamedTuple

# Arrow's allocator would reserve 1 GiB for the smallest table, which counts under `ulimit -v`.
os.environ.setdefault("MIMALLOC_ARENA_RESERVE", "64MiB")

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.csv

from p2ptrain.data.sources import limits, packed
from p2ptrain.data.sources import rows as row_readers
from p2ptrain.data.sources.cells import CHARS_MAX, column_key, tidy
from p2ptrain.data.sources.encoding import open_text, suffix_of
from p2ptrain.data.sources.limits import unreadable
from p2ptrain.data.sources.prices import is_sign
from p2ptrain.data.sources.reading_report import PLACES, ReadingReport, listed
from p2ptrain.data.sources.rows import CSV, HEADER_ROWS_MAX, WORKBOOKS, Dialect, Header, Row
from p2ptrain.protocol.errors import ConfigError, reading
from p2ptrain.protocol.limits import MIB
from p2ptrain.trainer.activity import doing

SUFFIXES = (*CSV, *WORKBOOKS, ".parquet")
UNIT = re.compile(r"|[-%]|\[.*\]|\(.*\)")
HEADER_HINT = "`--set header=LINE` names the header's line; with `header=0` the columns are called 1, 2, 3"

SUMS = ("total", "grand total", "sum", "totals", "subtotal")

BLOCK_BYTES, BLOCK_CELLS, BLOCKS_AHEAD = 8 * MIB, 200_000, 16
SAMPLE_CELLS, THREADS = 1000, 2

Block = list[Any]
"""Some rows, as an Arrow array of strings for each cell of the header."""

Lines = npt.NDArray[np.int64]


class RawColumn:
    """`cells` is a chunked Arrow array of strings, one for each row."""

    __match_args__ = ("name", "texts", "codes")

    def __init__(
        self, name: str, texts: Iterable[str] = (), codes: Iterable[int] = (), *, cells: Any = None
    ) -> None:
        if cells is None:
            texts = list(texts)
            cells = pa.chunked_array([[texts[code] for code in codes]], pa.string())
        self.name, self.cells = name, cells

    @classmethod
    def of(cls, name: str, *texts: str) -> RawColumn:
        return cls(name, texts, range(len(texts)))

    @cached_property
    def floats(self) -> npt.NDArray[np.float64] | None:
        """Every cell as `as_floats` reads it, or None."""
        if as_floats(self.cells[:SAMPLE_CELLS]) is None:  # Arrow is slow to fail on many cells
            return None
        rows, end = np.empty(len(self.cells)), 0
        for cells in self.cells.chunks:
            if (found := as_floats(cells)) is None:
                return None
            rows[end : end + len(cells)] = found
            end += len(cells)
        return rows

    @cached_property
    def encoded(self) -> Any:
        """The cells as an Arrow dictionary array, whose values are in the order of their first rows."""
        return pc.dictionary_encode(self.cells).combine_chunks()

    @cached_property
    def first(self) -> list[str]:
        """The first distinct cells. A column with few is read to its end, so it is `encoded` on the way."""
        found = pc.unique(self.cells[: 16 * SAMPLE_CELLS])
        is_enough = len(found) >= SAMPLE_CELLS or len(self.cells) <= 16 * SAMPLE_CELLS
        return list((found if is_enough else self.encoded.dictionary)[:SAMPLE_CELLS].to_pylist())


class RawTable(NamedTuple):
    """The columns by `column_key`, and each row's line in its file."""

    columns: dict[str, RawColumn]
    lines: Lines
    separator: str
    account: ReadingReport


class NoHeaderError(ConfigError):
    """No row names a wanted column."""


class _IrregularError(Exception):
    """Arrow cannot split this file, or would do so otherwise than `csv`."""


def read_table(file: Path, names: tuple[str, ...], how: Dialect, labels: Collection[str] = ()) -> RawTable:
    """Read the table below the row that has these names. Rows that begin with one of `labels` are no totals.

    Raises:
        ConfigError: there is no such row, the file is too large, or a row does not match the header.
    """
    with reading(file):
        packed.check_size(file, limits.TABLE_BYTES_MAX)
    if not file.stat().st_size:
        raise _empty(file)
    table = _Collector(file, names, how)
    if suffix_of(file) == ".parquet":
        _read_parquet(table)
    elif suffix_of(file) in WORKBOOKS:
        with doing(f"reading {file.name}"):
            header, rows = row_readers.workbook_rows(file, table.wanted, how, table.account)
            table.begin(header, rows)
            while table.add(islice(rows, BLOCK_CELLS // len(header.names) + 1)):
                pass
    else:
        try:
            _read_csv(table, is_regular=True)
        except _IrregularError:
            _read_csv(table := _Collector(file, names, how), is_regular=False)
    return table.finish(labels)


def release(columns: dict[str, Any]) -> None:
    """Empty a table, and return its memory, which Arrow would keep for itself."""
    columns.clear()
    pa.default_memory_pool().release_unused()


def _empty(file: Path) -> NoHeaderError:
    return NoHeaderError(f"{file} is empty", "give a table with a header and rows")


def _read_parquet(table: _Collector) -> None:
    from p2ptrain.data.sources import parquet

    file, most = table.file, limits.TABLE_BYTES_MAX
    with parquet.opened(file, file) as stored, doing("reading the table", stored.rows) as activity:
        names = stored.names
        table.begin(Header(len(table.wanted & set(map(column_key, names))), 0, names), iter(()))
        limits.check_count(file, stored.cells, limits.CELLS_MAX, "cells")
        check = partial(limits.check_size, file, most=most)
        for batch in stored.batches(BLOCK_CELLS // len(names) + 1, most, check):
            table.add_block(list(map(as_text, batch.columns)))
            activity.done += len(batch)


def as_floats(cells: Any) -> Any:
    """Read strings with a decimal point as float64, and empty ones as NaN. Return None if any is neither."""
    lengths = pc.min_max(pc.binary_length(cells))
    if (lengths["max"].as_py() or 0) > CHARS_MAX:
        return None
    if not lengths["min"].as_py():
        cells = pc.if_else(pc.equal(cells, ""), pa.scalar(None, pa.string()), cells)
    try:
        return pc.cast(cells, pa.float64()).to_numpy(zero_copy_only=False)
    except pa.ArrowInvalid:
        return None


def as_text(cells: Any) -> Any:
    """Write an Arrow array of any type as a CSV file would have it."""
    with suppress(pa.ArrowException):
        return pc.cast(cells, pa.string()).fill_null("")
    return pa.array(map(row_readers.text_of, cells.to_pylist()), pa.string())


def _read_csv(table: _Collector, *, is_regular: bool) -> None:
    file, how, report = table.file, table.how, table.account
    with open_text(file, how.encoding_of(file), report) as stream, doing(f"reading {file.name}") as activity:
        header, activity.total = (
            row_readers.csv_header(stream.read(MIB), table.wanted, how),
            file.stat().st_size,
        )
        stream.seek(0)
        counted: Any = _Counted(stream)
        rows = row_readers.csv_rows(file, counted, header, how, report)
        first = list(islice(rows, header.line + HEADER_ROWS_MAX))
        is_regular = is_regular and bool(header.matches and first)
        if is_regular and counted.lines == first[-1][0] >= header.line + HEADER_ROWS_MAX:
            rest, skipped = counted.rest()
            with _ahead_of_use(_split_regular(rest, skipped, header, how)) as blocks:
                table.begin(header, iter(first))  # which can take a second, since Arrow imports pandas
                for block in blocks:
                    table.add_block([_checked(cells) for cells in block])
                    activity.done = table.text_bytes
            return
        table.begin(header, rows := chain(first, rows))
        while table.add(islice(rows, BLOCK_CELLS // len(header.names) + 1)):
            activity.done = table.text_bytes


@contextmanager
def _ahead_of_use(blocks: Iterator[Block]) -> Iterator[Iterator[Block]]:
    """Have another thread produce the blocks, from now on."""
    thread, next_block = ThreadPoolExecutor(1), partial(next, blocks, [])
    coming = deque(thread.submit(next_block) for _ in range(BLOCKS_AHEAD))

    def pop_block() -> Any:
        coming.append(thread.submit(next_block))
        return coming.popleft().result()

    try:
        yield iter(pop_block, [])
    finally:
        thread.shutdown(cancel_futures=True)


class _Counted(io.RawIOBase):
    """Gives the first lines of a text one by one, and then the rest as UTF-8."""

    def __init__(self, stream: IO[str]) -> None:
        self._stream, self._left, self.lines = stream, b"", 0

    def readline(self, size: Any = -1) -> Any:
        line = self._stream.readline(size)
        self.lines += bool(line)
        return line

    def rest(self) -> tuple[Any, int]:
        """Return a stream of UTF-8, and the lines to skip in it. Decoding would hold the GIL."""
        if not isinstance(self._stream, io.TextIOWrapper) or self._stream.encoding != "utf-8-sig":
            return self, 0
        self._stream.buffer.seek(0)
        return self._stream.buffer, self.lines

    def readable(self) -> bool:
        return True

    def read(self, size: int = -1) -> bytes:
        data = self._left + self._stream.read(max(0, size - len(self._left))).encode(errors="replace")
        self._left = data[size:]
        return data[:size]


def _split_regular(stream: IO[bytes], skipped: int, header: Header, how: Dialect) -> Iterator[Block]:
    names, quote = list(map(str, range(len(header.names)))), how.quotes is not False and '"'
    try:
        batches = pyarrow.csv.open_csv(
            stream,
            pyarrow.csv.ReadOptions(
                column_names=names, skip_rows=skipped, block_size=BLOCK_BYTES, use_threads=False
            ),
            pyarrow.csv.ParseOptions(
                delimiter=header.separator,
                quote_char=quote,
                newlines_in_values=True,
                ignore_empty_lines=False,
            ),
            pyarrow.csv.ConvertOptions(column_types=dict.fromkeys(names, pa.string())),
        )
        yield from (batch.columns for batch in batches)
    except pa.ArrowInvalid:
        raise _IrregularError from None


def _checked(cells: Any) -> Any:
    """Skip the spaces after a separator. Arrow takes a quote after those for text, and lets one stay open."""
    if b"\n" in (text := (cells.buffers()[2] or pa.py_buffer(b"")).to_pybytes()) or b"\r" in text:
        raise _IrregularError
    if b" " not in text:
        return cells
    cells = pc.ascii_ltrim(cells, " ")
    if pc.any(pc.starts_with(cells, '"')).as_py():
        raise _IrregularError
    return cells


class _Collector:
    """Collects the rows that hold data. `line` is that of the last row. Raises ConfigError."""

    def __init__(self, file: Path, names: tuple[str, ...], how: Dialect) -> None:
        self.file, self._names, self.wanted, self.how = file, names, set(map(column_key, names)), how
        self.account, self.line, self.text_bytes = ReadingReport(), 0, 0
        self._lines: list[Lines] = [np.zeros(0, np.int64)]
        self._sums: dict[int, list[str]] = {}

    def begin(self, header: Header, rows: Iterator[Row]) -> None:
        """Take the rows down to the header, and a few more."""
        self._header, self._separator = list(header.names), header.separator
        first = list(islice(rows, header.line + HEADER_ROWS_MAX))
        texts = (
            "".join(row).strip(f"{row_readers.SEPARATORS} ")
            for _, row in chain([(0, self._header)], first, rows)
        )
        if not any(texts):
            raise _empty(self.file)
        below = [one for one in first if one[0] > header.line]
        is_guess = header.line and self.how.header is None
        if (
            is_guess
            and header.matches < 2
            and row_readers.looks_like_data(self._header, [r for _, r in below])
        ):
            raise unreadable(
                self.file, f"it seems to have no header: line {header.line} is data", HEADER_HINT
            )
        if not header.matches:
            name, present = listed(self._names), listed(map(tidy, self._header), 40) or "none"
            problem = f"the table has no column `{name}`" if name else "no target column was given"
            raise NoHeaderError(problem, f"give `--set target=NAME`; the columns are: {present}")
        keys = Counter(filter(None, map(column_key, self._header)))
        limits.check_count(self.file, len(keys), limits.TABLE_COLUMNS_MAX, "columns")
        if (most := keys.most_common(1)[0])[1] > 1:
            raise unreadable(self.file, f"{most[1]} columns are called `{most[0]}`", "rename one")
        self._chunks: list[list[Any]] = [[] for _ in self._header]
        self._count = 0
        for line in (line for line, _ in first if line < header.line):
            self.account.leave_out("row", "above the header", f"line {line}")
        self.line = header.line
        if below and any(below[0][1]) and all(map(_is_unit, below[0][1])):
            self.line = below.pop(0)[0]
            self.account.leave_out("row", "it holds units", f"line {self.line}")
        self.add(below)

    def add(self, rows: Iterable[Row]) -> bool:
        """Add rows of any length, and return whether there were any."""
        width, padded, lines, before = len(self._header), [], [], self._count
        for line, row in rows:
            if not "".join(row).strip():
                self.account.leave_out("row", "empty", f"line {line}")
                self._count_rows(1, line)
                continue
            if len(row) > width and "".join(row[width:]).strip():
                hint = "put quotes around cells that contain the separator"
                raise unreadable(
                    self.file, f"line {line}: it has {len(row)} cells, but the header has {width}", hint
                )
            if 1 < len(row) < width and any(row) and any(self._header[len(row) :]):
                self.account.note("row", "too short, so the last cells count as empty", f"line {line}")
            padded.append(row if len(row) == width else (row + [""] * width)[:width])
            lines.append(line)
        if padded:
            self.add_block(
                [pa.array(cells, pa.string()) for cells in zip(*padded, strict=True)], np.array(lines)
            )
        return self._count > before

    def _count_rows(self, count: int, last_line: int) -> None:
        self.line, self._count = max(self.line, last_line), self._count + count
        limits.check_count(self.file, self._count * len(self._header), limits.CELLS_MAX, "cells")

    def add_block(self, block: Block, lines: Lines | None = None) -> None:
        lines = self.line + 1 + np.arange(len(block[0])) if lines is None else lines
        self._count_rows(len(lines), int(lines.max(initial=0)))
        unusual = self._unusual(block)
        rows = zip(*(cells.take(unusual).to_pylist() for cells in block), strict=True)
        is_kept = np.ones(len(lines), bool)
        is_kept[unusual] = list(map(self._holds_data, lines[unusual].tolist(), map(list, rows), strict=True))
        for cells, chunks in zip(block, self._chunks, strict=True):
            chunks.append(cells if is_kept.all() else cells.filter(is_kept))
        self._lines.append(lines[is_kept])
        self.text_bytes += sum(cells.nbytes - 3 * len(cells) for cells in block)

    def _unusual(self, block: Block) -> Any:
        """Return the indices of all rows that may hold no data, and of few others."""
        first = pc.ascii_lower(pc.ascii_trim(block[0], " :"))
        is_label = pc.is_in(first, pa.array(SUMS))
        is_label = pc.or_(is_label, pc.equal(block[0], self._header[0]))
        is_blank = None
        for cells in block[1:] or block:
            blank = pc.or_(pc.equal(cells, ""), pc.utf8_is_space(cells))
            is_blank = blank if is_blank is None else pc.and_(is_blank, blank)
            if not pc.any(is_blank).as_py():  # usually after one column
                break
        return np.flatnonzero(pc.or_(is_label, is_blank).to_numpy(zero_copy_only=False))

    def _holds_data(self, line: int, row: list[str]) -> bool:
        target_is_first = len(row) > 1 and {column_key(self._header[0])} == self.wanted
        if not "".join(row).strip():
            reason = "empty"
        elif row == self._header and self.how.header != 0:
            reason = "the header again"
        elif target_is_first and not "".join(row[1:]).strip():
            reason = "only the first cell is filled"
        else:
            self._sums |= {line: row} if _label(row) in SUMS else {}
            return True
        self.account.leave_out("row", reason, f"line {line}")
        return False

    def _totals(self, columns: list[Any], lines: Lines, labels: Collection[str]) -> list[int]:
        """`Total` is also a brand. Real totals end the table, or all lack a cell that other rows have."""
        sums = {line: row for line, row in self._sums.items() if _label(row) not in labels}
        if not sums:
            return []
        gaps = [cells for at, cells in enumerate(columns) if not any(row[at] for row in sums.values())]
        has_gap = any(pc.sum(pc.not_equal(one, "")).as_py() > 0.9 * (len(lines) - len(sums)) for one in gaps)
        is_last = len(set(map(_label, sums.values()))) == len(sums) and min(sums) in lines[-len(sums) - 3 :]
        if not (has_gap or is_last):
            what = "used as data, though called total or sum; delete any that add up other rows"
            self.account.note("row", what, *_places(sums), count=len(sums))
        return list(sums) if has_gap or is_last else []

    def finish(self, labels: Collection[str]) -> RawTable:
        columns, lines = (
            [pa.chunked_array(one, pa.string()) for one in self._chunks],
            np.concatenate(self._lines),
        )
        if totals := self._totals(columns, lines, labels):
            self.account.leave_out("row", "a total", *_places(totals), count=len(totals))
            is_kept = ~np.isin(lines, totals)
            columns, lines = [one.filter(is_kept) for one in columns], lines[is_kept]
        named = {}
        for at, (name, cells) in enumerate(zip(self._header, columns, strict=True)):
            if column_key(name):
                named[column_key(name)] = RawColumn(tidy(name), cells=cells)
            elif pc.any(pc.not_equal(cells, "")).as_py():
                self.account.leave_out("column", "it has no name", f"number {at + 1}")
        return RawTable(named, lines, self._separator, self.account)


def _is_unit(cell: str) -> bool:
    return bool(UNIT.fullmatch(cell.strip())) or is_sign(cell.strip())


def _label(row: list[str]) -> str:
    return row[0].strip(" :").lower()


def _places(lines: Iterable[int]) -> list[str]:
    return [f"line {line}" for line in islice(lines, PLACES)]
