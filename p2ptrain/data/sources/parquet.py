"""Reads a Parquet file in batches of bounded size, once it is known to unpack within the limits.

The footer counts a dictionary's entry once, however many rows repeat it. So it gives only bounds, and a file
whose upper bound is past the limit is measured before anything of it is kept.
"""

import os
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

os.environ.setdefault("MIMALLOC_ARENA_RESERVE", "64MiB")  # see tasks/table/reading.py

import pyarrow as pa
import pyarrow.compute as pc
from pyarrow.parquet import ParquetFile

from p2ptrain.data.sources import limits
from p2ptrain.protocol.limits import MIB

BATCH_BYTES = 16 * MIB
MEASURED_ROWS = 65_536
NUMBER_BYTES = 8

PREFIX_BYTES = MIB // 4
"""Assumed of a value that begins like the one before it. Only decoding tells its length."""

ROW_SLACK = 16
"""A row of lists is judged as if all its items were the longest, which overstates."""


@contextmanager
def opened(file: Path, source: Any, footer: Any = None, columns: Collection[str] = ()) -> Iterator[Parquet]:
    """`source` is a path or a stream, and `file` its name. No `columns` means all. Raises ConfigError."""
    open_file = partial(ParquetFile, source, buffer_size=MIB, pre_buffer=False)
    try:
        with open_file(metadata=footer) as stored:
            yield Parquet(file, stored, partial(open_file, metadata=stored.metadata), columns)
    except MemoryError:
        raise limits.unreadable(file, "a part is too large for the free memory", limits.SUBSET_HINT) from None
    except (pa.ArrowException, OSError, UnicodeError) as error:
        if "deeply nested" in str(error):
            raise limits.unreadable(file, "its columns are nested too deeply", "flatten them") from None
        raise limits.unreadable(file, error, "download or copy the file again") from None


def chunks_of(group: Any, columns: Collection[str]) -> dict[int, Any]:
    """Return the stored parts of a row group by their numbers: those of some `columns`, or else all."""
    chunks = enumerate(map(group.column, range(group.num_columns)))
    return {at: one for at, one in chunks if not columns or one.path_in_schema.partition(".")[0] in columns}


class Parquet:
    """`cells` counts each item of a list too."""

    def __init__(self, file: Path, stored: Any, reopen: Callable[..., Any], columns: Collection[str]) -> None:
        self._file, self._stored, self._reopen = file, stored, reopen
        footer = stored.metadata
        limits.check_count(file, footer.num_columns, limits.COLUMNS_MAX, "columns")
        self.names: list[str] = stored.schema_arrow.names
        self.rows: int = footer.num_rows
        groups = map(footer.row_group, range(footer.num_row_groups))
        self._groups = [(one.num_rows, chunks_of(one, columns)) for one in groups]
        self.cells: int = sum(one.num_values for _, chunks in self._groups for one in chunks.values())

    def batches(
        self, rows_max: int, bytes_max: int, check: Callable[[int], None], groups: Sequence[int] = ()
    ) -> Iterator[Any]:
        """Yield record batches. `check` takes a size in bytes, and raises if it is over `bytes_max`."""
        least = {at: self._least(at) for at in groups or range(len(self._groups)) if self._groups[at][0]}
        check(sum(least.values()))
        most = {at: size + self._repeated(at) for at, size in least.items()}
        if sum(most.values()) > bytes_max:
            total = 0
            for _, size in self._read(most, MEASURED_ROWS):
                check(total := total + size)
        waiting, rows, total = [], 0, 0
        for batch, size in self._read(most, rows_max):
            waiting.append(batch)
            rows, total = rows + len(batch), total + size
            if rows >= rows_max or total >= BATCH_BYTES or any(map(pa.types.is_nested, batch.schema.types)):
                yield _joined(waiting)
                waiting, rows, total = [], 0, 0
        if waiting:
            yield _joined(waiting)

    def _least(self, group: int) -> int:
        rows, chunks = self._groups[group]
        size = 0
        for at, one in chunks.items():
            if one.physical_type == "BYTE_ARRAY":  # each value is stored with four bytes for its length
                size += max(one.num_values, one.total_uncompressed_size - 4 * one.num_values)
            else:
                size += one.num_values * max(NUMBER_BYTES, self._stored.schema.column(at).length)
        limits.check_record(self._file, size / rows, "a row")
        return size

    def _repeated(self, group: int) -> int:
        """Return how many bytes of text a row group can have beyond those that it stores."""
        rows, chunks = self._groups[group]
        size = 0
        for at, one in chunks.items():
            longest = one.total_uncompressed_size if one.physical_type == "BYTE_ARRAY" else 0
            if "DELTA_BYTE_ARRAY" in one.encodings:
                longest = min(longest, PREFIX_BYTES)
            elif not any(name.endswith("DICTIONARY") for name in one.encodings):
                longest = 0
            elif longest * one.num_values > BATCH_BYTES / len(chunks):
                longest = self._longest_entry(group, at)
                limits.check_record(self._file, longest, "a cell")
                limits.check_record(self._file, longest * one.num_values / rows / ROW_SLACK, "a row")
            size += longest * one.num_values
        return size

    def _longest_entry(self, group: int, column: int) -> int:
        """A dictionary comes whole with its first value."""
        reader = self._reopen(read_dictionary=[column]).reader
        for batch in reader.iter_batches(256, [group], [column], False):
            for leaf in _leaves(batch.column(0)):
                if len(entries := getattr(leaf, "dictionary", leaf)):
                    return int(pc.max(_lengths(entries)).as_py() or 0)
        return 0

    def _read(self, most: dict[int, int], rows_max: int) -> Iterator[tuple[Any, int]]:
        """Yield batches with their sizes. `most` has the upper bound of each row group's."""
        for group, bound in most.items():
            rows = min(rows_max, 1 + BATCH_BYTES * self._groups[group][0] // max(1, bound))
            for batch in self._stored.reader.iter_batches(rows, [group], list(self._groups[group][1]), False):
                size = 0
                for lengths in (_lengths(leaf) for cells in batch.columns for leaf in _leaves(cells)):
                    size += len(lengths) + (total := pc.sum(lengths).as_py() or 0)
                    if total > limits.RECORD_CHARS_MAX:
                        limits.check_record(self._file, pc.max(lengths).as_py(), "a cell")
                limits.check_record(self._file, size / len(batch), "a row")
                yield batch, size


def _joined(batches: list[Any]) -> Any:
    return batches[0] if len(batches) == 1 else pa.concat_batches(batches)


def _leaves(cells: Any) -> Iterator[Any]:
    if isinstance(cells, pa.ExtensionArray):
        yield from _leaves(cells.storage)
    elif pa.types.is_struct(cells.type):
        for field in cells.flatten():
            yield from _leaves(field)
    elif pa.types.is_nested(cells.type):
        yield from _leaves(cells.values)
    else:
        yield cells


def _lengths(cells: Any) -> Any:
    """Return each cell's bytes, without the one that would separate it from the next."""
    if pa.types.is_dictionary(cells.type):
        return _lengths(cells.dictionary).take(cells.indices)
    if "view" in (kind := str(cells.type)):
        return pc.binary_length(cells.cast(pa.large_binary()))
    if "string" in kind or "binary" in kind:
        return pc.binary_length(cells)
    return pa.repeat(NUMBER_BYTES - 1, len(cells))
