"""Reads the rows of CSV files and workbooks as text, each with its line, and finds the header among them."""

import csv
import io
from collections import deque
from collections.abc import Collection, Iterable, Iterator, Sequence
from datetime import date
from functools import partial
from itertools import islice, pairwise
from math import isfinite
from pathlib import Path
from typing import IO, Any, NamedTuple

from p2ptrain.data.sources import dates, limits, prices, workbooks
from p2ptrain.data.sources.cells import column_key, normalise_cell, parse_date, parse_number
from p2ptrain.data.sources.encoding import name_key
from p2ptrain.data.sources.limits import unreadable
from p2ptrain.data.sources.reading_report import ReadingReport

CSV = (".csv", ".tsv")
WORKBOOKS = (".xlsx", ".xlsm", ".xls", ".ods")
SEPARATORS = "\t;,|"
HEADER_ROWS_MAX = 50
REREAD_LINES = 100_000
"""Each quote that is never closed has the lines after it read again."""

QUOTES_HINT = "`--set quotes=false` reads quotes as text, and `--set quotes=true` lets them enclose lines"

Row = tuple[int, list[str]]
"""The line in which a row begins, and its cells."""


class Dialect(NamedTuple):
    """What the user said about their files; see `DialectConfig`.

    kept: the encodings that a migration has noted, by the files' `name_key`; "" is for any other file.
    """

    encoding: str = ""
    header: int | None = None
    quotes: bool | None = None
    sheet: str = ""
    kept: tuple[tuple[str, str], ...] = ()

    def encoding_of(self, file: Path) -> str:
        kept = dict(self.kept)
        return kept.get(name_key(file)) or kept.get("") or self.encoding


class Header(NamedTuple):
    """`matches` counts the wanted names in it. `line` is 0 if the file has no header."""

    matches: int = 0
    line: int = 0
    names: Sequence[str] = ()
    separator: str = ","
    rank: int = 0


def _reader(lines: Iterable[str], separator: str, quotes: bool | None, *, strict: bool = False) -> Any:
    csv.field_size_limit(max(csv.field_size_limit(), limits.CELL_CHARS_MAX))
    quoting: Any = csv.QUOTE_NONE if quotes is False else csv.QUOTE_MINIMAL
    return csv.reader(lines, delimiter=separator, skipinitialspace=True, quoting=quoting, strict=strict)


def csv_rows(
    file: Path, stream: IO[str], header: Header, how: Dialect, report: ReadingReport
) -> Iterator[Row]:
    """Yield all rows. A quote that is never properly closed is text, and does not swallow the lines after it.

    Raises:
        ConfigError: a row is past the limits, or it is unclear whether a quote encloses lines.
    """
    again = deque[str]()
    taken = list[str]()
    line = 1
    size = reread = 0
    separator = header.separator
    read_line = partial(stream.readline, limits.RECORD_CHARS_MAX + 1)
    limits.check_count(file, len(header.names), limits.COLUMNS_MAX, "columns")

    def lines() -> Iterator[str]:
        nonlocal size
        while one := again.popleft() if again else read_line():
            taken.append(one)
            if (size := size + len(one)) > limits.RECORD_CHARS_MAX:
                limits.check_record(file, size, f"the row in line {line}")
            yield one

    reader = _reader(lines(), separator, how.quotes)
    while True:
        try:
            row = next(reader, None)
        except csv.Error:
            why = f"a cell or quote in line {line} is over {limits.amount(limits.CELL_CHARS_MAX)}"
            raise unreadable(file, why, QUOTES_HINT) from None
        if row is None:
            return
        if len(taken) > 1 or (row and row[-1].endswith("\n")):
            fits = [one.count(separator) == len(header.names) - 1 for one in taken]
            is_closed = _is_closed(taken, separator)
            if not is_closed and (fits[0] or line < header.line):
                if (reread := reread + len(taken)) > REREAD_LINES + 10 * (line + len(taken)):
                    raise unreadable(file, f"many quotes are never closed, as in line {line}", QUOTES_HINT)
                report.note("row", "a quote that is never closed is read as text", f"line {line}")
                again.extendleft(reversed(taken[1:]))
                del taken[1:]
                row = next(_reader(taken, separator, False))
                reader = _reader(lines(), separator, how.quotes)
            elif not is_closed:
                raise unreadable(file, f"the quote in line {line} is never closed", "close or delete it")
            elif how.quotes is None and all(fits) and _is_telling(header, len(taken)):
                why = f"the quote in line {line} encloses {len(taken):,} lines that look like rows"
                raise unreadable(file, why, QUOTES_HINT)
        yield line, row
        line, size = line + len(taken), 0
        taken.clear()


def _is_closed(lines: list[str], separator: str) -> bool:
    try:
        return bool(list(_reader([*lines[:-1], lines[-1].rstrip(" \n")], separator, True, strict=True)))
    except csv.Error:
        return False


def _is_telling(header: Header, lines: int) -> bool:
    """A few lines of prose can have a row's number of commas by chance."""
    return (len(header.names) - 1) * lines >= (8 if header.separator == "," else 1)


def csv_header(head: str, wanted: Collection[str], how: Dialect) -> Header:
    """Find the separator and the header in the start of a file."""
    found = []
    for separator in SEPARATORS:
        reader = _reader(io.StringIO(head), separator, how.quotes)
        rows = []
        line, filled = 1, 0
        for row in islice(reader, HEADER_ROWS_MAX + (how.header or 0)):
            rows.append((line, row[: limits.COLUMNS_MAX + 1]))
            line, filled = reader.line_num + 1, filled + len(row) - row.count("")
            if how.header is None and filled > HEADER_ROWS_MAX * limits.TABLE_COLUMNS_MAX:
                break
        found.append(find_header(rows, wanted, how)._replace(separator=separator))
    return max(found, key=lambda one: (len(one.names) > 1 and one.matches, one.matches, one.rank, -one.line))


def find_header(rows: Sequence[Row], wanted: Collection[str], how: Dialect) -> Header:
    """Return the row with most of the `wanted` keys, and of those the widest: titles are short."""
    if how.header == 0:
        width = next((len(row) for _, row in rows if any(row)), 0)
        rows = [(0, [str(at + 1) for at in range(width)])]
    best = Header()
    best_places = set[tuple[int, str]]()
    for line, row in (one for one in rows if how.header in (None, one[0])):
        keys = [column_key(one[:1000]) for one in row]
        places = {(at, key) for at, key in enumerate(keys) if key and key in wanted}
        rank = sum(map(bool, keys)) if places else sum(any(map(str.isalpha, one)) for one in keys)
        # A class may be called like its column. Its rows are no wider, unless the header has gaps.
        is_value = places and places <= best_places and best.rank > 1
        if is_value and (_extent(row) <= _extent(best.names) or any(map(_is_value, row))):
            continue
        if (len({key for _, key in places}), rank) > (best.matches, best.rank):
            best = Header(len({key for _, key in places}), line, row, rank=rank)
            best_places = places
    return best


def _extent(row: Sequence[str]) -> int:
    return max((at + 1 for at, one in enumerate(row) if one.strip()), default=0)


def _is_value(cell: str) -> bool:
    text = normalise_cell(cell[:100])
    if any(isfinite(parse_number(prices.reader([cell[:100]])(text), mark)) for mark in ".,"):
        return True
    text = (dates.reader([text]) or str)(text)
    return any(isfinite(parse_date(text, day_first=one)) for one in (True, False))


def looks_like_data(header: Sequence[str], rows: Sequence[Sequence[str]]) -> bool:
    """Return whether a header is like the rows below it. Rising numbers, such as years, are names."""
    numbers = [one for one in (parse_number(normalise_cell(at), ".") for at in header) if isfinite(one)]
    steps = {round(after - before, 6) for before, after in pairwise(numbers)}
    if steps and min(steps) > 0 and (steps == {1} or len(numbers) > 5):
        return False
    alike = 0
    rows = [row for row in rows if row != header]
    for at, name in enumerate(header):
        cells = [row[at] for row in rows if at < len(row) and normalise_cell(row[at][:100])]
        has_values = sum(map(_is_value, cells[:9])) > len(cells[:9]) / 2
        if has_values and normalise_cell(name) and not _is_value(name):
            return False
        alike += has_values or name in cells
    return alike > len(header) / 2


def workbook_rows(
    file: Path, wanted: Collection[str], how: Dialect, report: ReadingReport
) -> tuple[Header, Iterator[Row]]:
    """Read the one sheet that has the wanted columns. Raises ConfigError."""
    present, sheets = workbooks.open_sheets(
        file, lambda name: column_key(how.sheet) in ("", column_key(name))
    )

    def rows(name: str) -> Iterator[Row]:
        for line, row in sheets[name].rows():
            yield line, row if row.count("") == len(row) else list(map(text_of, row))

    names = list(sheets)
    count = HEADER_ROWS_MAX + (how.header or 0)
    headers = {name: find_header(list(islice(rows(name), count)), wanted, how) for name in names}
    names.sort(key=lambda name: (headers[name].matches, headers[name].rank), reverse=True)
    fitting = [one for one in names if headers[one].matches == headers[names[0]].matches > 0]
    if not names or sum(headers[one].rank > 1 for one in fitting) > 1:
        raise unreadable(
            file, f"it has the sheets {', '.join(present)}", "choose one with `--set sheet=NAME`"
        )
    for name in (
        one for one in present if one != names[0] and (one not in sheets or sheets[one].cells.height)
    ):
        report.leave_out("sheet", f"the table is on `{names[0]}`; `--set sheet=NAME` chooses", name)
    return headers[names[0]], rows(names[0])


def text_of(value: object) -> str:
    """Write a typed cell as a CSV file would have it."""
    if isinstance(value, float):
        return "" if value != value else repr(float(value)).removesuffix(".0")
    return "" if value is None else value.isoformat() if isinstance(value, date) else str(value)
