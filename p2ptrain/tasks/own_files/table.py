"""Reads a CSV file and encodes its columns as model inputs, using the schema of the founder's table.

The reader accepts what spreadsheets write: any separator or encoding, title rows, empty rows and columns, and
localised numbers and dates. Ambiguous values are errors and are never guessed.
"""

import csv
import io
import re
import unicodedata
from array import array
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import date, datetime
from itertools import islice
from math import isfinite, nan
from pathlib import Path
from typing import Literal

import numpy as np
import numpy.typing as npt
import torch
from msgspec import Struct
from torch import Tensor

from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.limits import GIB, MIB
from p2ptrain.tasks.loaders.files import UnusableFileError, open_text, walk
from p2ptrain.tasks.own_files import listed, notify

BYTES_MAX, CELLS_MAX, COLUMNS_MAX = GIB, 10**8, 2000
SEPARATORS = "\t;,|"
HEADER_ROWS_MAX = 50
UNIT = re.compile(r"|[-$€£%]|\[.*\]|\(.*\)")
SUBSET_HINT = "train on a subset"

MISSING = frozenset(
    {"", "na", "n/a", "nan", "null", "?", "-", "–", "#n/a", "#div/0!", "#value!", "#ref!", "#num!"}
)
DECORATION = re.compile(r"[ '’$€£¥₹]|\b(usd|eur|gbp|chf)\b")
NUMBER = {
    decimal: re.compile(
        rf"[+-]?(([1-9]\d{{0,2}}([{other}]\d\d)*([{other}]\d{{3}})+|\d+)([{decimal}]\d*)?|[{decimal}]\d+)(e[+-]?\d+)?"
    )
    for decimal, other in (".,", ",.")
}
DATE = re.compile(r"(\d{1,4})([./-]) ?(\d\d?)\2 ?(\d{1,4})(,?[ t]\d\d?:.*)?")
DATE_FORMATS = ("%d %b %Y", "%d %B %Y", "%b %d, %Y", "%B %d, %Y", "%d-%b-%Y", "%d-%b-%y")
CHARS_MAX = 40
EPOCH = date(1970, 1, 1)

CATEGORIES_MAX, CLASSES_MAX, NUMBERED_CLASSES_MAX = 100, 1000, 10
SEEN_MIN = 3
"""Rarer categories cannot be learnt, and could leak a person's name into the schema, which members see."""

TYPE_FRACTION_MIN = 0.9
SAMPLE_CELLS = 1000
CLIP = 10.0
ID = re.compile(r"(^|[ _-])(?i:id|index|uuid)$|[a-z](ID|Id)$|^(?i:unnamed|customerid|userid|rownumber)")


@dataclass
class RawColumn:
    """A dictionary-encoded column: `texts` numbers the distinct cells, and `codes` has one number per row."""

    name: str
    texts: dict[str, int] = field(default_factory=dict)
    codes: "array[int]" = field(default_factory=lambda: array("i"))


def tidy(text: str) -> str:
    """Normalise Unicode and whitespace, and remove invisible characters."""
    return " ".join(unicodedata.normalize("NFKC", text).replace("\u200b", "").replace("\ufeff", "").split())


def column_key(name: str) -> str:
    """Normalise a column name, ignoring case, spaces, underscores and hyphens."""
    return "".join(tidy(name).casefold().replace("_", " ").replace("-", " ").split())


def read(source: Path, target: str) -> tuple[dict[str, RawColumn], str]:
    """Return the columns by `column_key`, and the separator. The header is the row that names the target.

    Raises:
        ConfigError: there is no such row, the file is too large, or a row does not match the header.
    """
    found = [one for one in walk(source) if one == source or one.suffix.lower() in (".csv", ".tsv")]
    if len(found) != 1:
        raise ConfigError(f"{source} holds {len(found)} CSV files", "choose one file")
    with open_text(found[0]) as stream:
        if found[0].stat().st_size > BYTES_MAX:
            raise UnusableFileError("it is over 1 GiB", SUBSET_HINT)
        separator, before = _find_header(stream.read(MIB), target)
        stream.seek(0)
        reader = csv.reader(stream, delimiter=separator, skipinitialspace=True)
        try:
            return _columns(islice(reader, before, None), target), separator
        except (csv.Error, UnusableFileError) as error:
            hint = getattr(error, "hint", "look for a quote that is never closed")
            raise UnusableFileError(f"line {reader.line_num}: {error}", hint) from None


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


def _columns(rows: Iterator[list[str]], target: str) -> dict[str, RawColumn]:
    header = next(rows)
    columns = [(at, RawColumn(tidy(name))) for at, name in enumerate(header) if column_key(name)]
    if len(columns) > COLUMNS_MAX:
        raise UnusableFileError(f"there are over {COLUMNS_MAX:,} columns", SUBSET_HINT)
    twice, times = Counter(column_key(one.name) for _, one in columns).most_common(1)[0]
    if times > 1:
        raise UnusableFileError(f"{times} columns are called `{twice}`", "rename one")
    target_index = next(at for at, one in columns if column_key(one.name) == column_key(target))
    for count, row in enumerate(rows):
        if count * len(columns) > CELLS_MAX:
            raise UnusableFileError(f"there are over {CELLS_MAX:,} cells", SUBSET_HINT)
        if "".join(row[len(header) :]).strip():
            hint = "put quotes around cells that contain the separator"
            raise UnusableFileError(f"it has {len(row)} cells, but the header has {len(header)}", hint)
        if row and row[-1].count("\n") > 1 and len(row) < len(header):
            raise csv.Error("a cell spans several rows")
        row += [""] * (len(header) - len(row))
        is_remark = target_index == 0 and not "".join(row[1:]).strip()
        is_remark |= count == 0 and all(UNIT.fullmatch(one.strip()) for one in row)
        is_sum = row[0].strip(" :").lower() in ("total", "grand total", "sum") and "" in row
        if "".join(row).strip() and row != header and not (is_remark or is_sum):
            for at, cells in columns:
                cells.codes.append(cells.texts.setdefault(row[at], len(cells.texts)))
    return {column_key(cells.name): cells for _, cells in columns}


def normalise_cell(text: str) -> str:
    """Normalise a cell for comparison. A missing value becomes an empty string."""
    text = tidy(text).casefold()
    return "" if text in MISSING else text


def parse_number(text: str, decimal: str) -> float:
    """Parse a normalised cell with this decimal mark, or return NaN. `5 %` is 0.05, and `(5)` is -5."""
    if len(text) > CHARS_MAX:
        return nan
    text = DECORATION.sub("", text).replace("−", "-")
    text = f"-{text.strip('()-')}" if text.endswith((")", "-")) else text
    digits = text.removesuffix("%")
    if not NUMBER[decimal].fullmatch(digits):
        return nan
    value = float(digits.replace(",."[decimal == ","], "").replace(",", "."))
    return value / (1 if digits == text else 100) if abs(value) < 1e100 else nan


def decimal_mark(texts: Iterable[str]) -> str:
    """Return the decimal mark that most unambiguous cells use; empty if there is no majority."""
    marked = [text for text in texts if "," in text or "." in text]
    lead = sum(isfinite(parse_number(text, ".")) - isfinite(parse_number(text, ",")) for text in marked)
    return "." if lead > 0 else "," if lead < 0 else ""


def parse_date(text: str, *, day_first: bool) -> float:
    """Parse a normalised cell as whole days since 1970, or return NaN."""
    if found := DATE.fullmatch(text):
        first, second, last = int(found[1]), int(found[3]), int(found[4])
        year = last if len(found[4]) == 4 else last + (2000 if last < 69 else 1900)
        parts = (year, second, first) if day_first or found[2] == "." else (year, first, second)
        with suppress(ValueError):
            if len(found[1]) == 4 or len(found[4]) in (2, 4):
                return (date(*((first, second, last) if len(found[1]) == 4 else parts)) - EPOCH).days
    elif len(text) < CHARS_MAX and re.search(r"[ -]\d\d(\d\d)?$", text):
        for form in DATE_FORMATS:
            with suppress(ValueError):
                return (datetime.strptime(text, form).date() - EPOCH).days
    return nan


def parse_dates(name: str, texts: list[str]) -> list[float]:
    """Parse dates in whichever day-month order fits. Raises ConfigError if that is ambiguous."""
    one, other = ([parse_date(text, day_first=order) for text in texts] for order in (True, False))
    lead = sum(map(isfinite, one)) - sum(map(isfinite, other))
    unclear = next((text for text, a, b in zip(texts, one, other, strict=True) if abs(a - b) > 0), None)
    if unclear and not lead:
        raise ConfigError(
            f"in the column `{name}`, {unclear} may have its day or its month first",
            "write dates as 2026-12-31, or leave the column out with `--set ignore=NAME`",
        )
    return one if lead >= 0 else other


class ColumnSpec(Struct, frozen=True, omit_defaults=True):
    """A column's encoding: a standard score and a missing flag for numbers and dates, otherwise one-hot."""

    name: str
    kind: Literal["number", "date", "category"]
    mean: float = 0.0
    std: float = 1.0
    categories: tuple[str, ...] = ()

    @property
    def width(self) -> int:
        """The number of model inputs."""
        return len(self.categories) if self.kind == "category" else 2


class TableSchema(Struct, frozen=True):
    """The columns that every member's table must have."""

    inputs: tuple[ColumnSpec, ...]
    target: ColumnSpec


class ParsedColumn:
    """A column's parsed values. `decimal` is the file's decimal mark, or empty if unknown."""

    def __init__(self, column: RawColumn, decimal: str) -> None:
        self.name, self._codes = column.name, np.array(column.codes, np.int32)
        self.texts = [normalise_cell(text) for text in column.texts]
        self._counts = np.bincount(self._codes, minlength=len(self.texts))
        self._spelt = list(column.texts)
        self._point = decimal_mark(self.texts[:SAMPLE_CELLS]) or decimal

    def describe(self, *, predict: str | None = None) -> ColumnSpec | str:
        """Infer the column's encoding, or return why it is unusable. `predict` is given for the target."""
        given = [(text, int(count)) for text, count in zip(self.texts, self._counts, strict=True) if text]
        if len({text for text, _ in given}) < 2:
            return "only one value"
        kind, is_unique = (
            _kind(given[:SAMPLE_CELLS], self._point or "."),
            all(count == 1 for _, count in given),
        )
        if kind != "category" and predict != "classes":
            numbers = self.read(ColumnSpec(self.name, kind), quietly=True)
            numbers = numbers[np.isfinite(numbers)]
            is_whole = kind == "number" and bool((numbers % 1 == 0).all())
            counts_rows = np.ptp(numbers) == len(numbers) - 1 and bool((np.diff(numbers) == 1).all())
            if predict is None and is_whole and is_unique and (counts_rows or ID.search(self.name)):
                return "an identifier"
            if not (predict == "auto" and is_whole and len(np.unique(numbers)) <= NUMBERED_CLASSES_MAX):
                return ColumnSpec(self.name, kind, float(numbers.mean()), float(numbers.std()) or 1.0)
        seen, spelt = Counter[str](), dict[str, str]()
        for text, raw, count in zip(self.texts, self._spelt, self._counts, strict=True):
            if text:
                seen[label := self._label(text)] += int(count)
                spelt.setdefault(label, tidy(raw) if label == text else label)
        common = [one for one in sorted(seen, key=lambda one: (-seen[one], one)) if seen[one] >= SEEN_MIN]
        kept = list(seen) if predict else common[:CATEGORIES_MAX]
        if (
            predict == "number"
            or len(kept) > CLASSES_MAX
            or sum(seen[one] for one in common) < seen.total() / 4
        ):
            return "free text or identifiers"
        return ColumnSpec(self.name, "category", categories=tuple(spelt[one] for one in sorted(kept)))

    def read(self, column: ColumnSpec, *, quietly: bool = False) -> npt.NDArray[np.float64]:
        """Return each row's standard score or category index; NaN if it is missing or unknown.

        Raises:
            ConfigError: the values are ambiguous, or their type does not match the swarm's schema.
        """
        if column.kind == "category":
            known = {name.casefold(): float(at) for at, name in enumerate(column.categories)}
            found = [known.get(self._label(text), nan) for text in self.texts]
        else:
            found = parse_dates(self.name, self.texts) if column.kind == "date" else self._numbers()
        odd = [at for at, value in enumerate(found) if self.texts[at] and not isfinite(value)]
        count, shown = int(self._counts[odd].sum()), listed((self._spelt[at] for at in odd), 3)
        if count > len(self._codes) / 2 and column.kind != "category":
            raise ConfigError(
                f"`{self.name}` is a {column.kind} in the swarm, but contains {shown} here", "correct it"
            )
        if count and not quietly:
            what = "rare or unknown categories" if column.kind == "category" else f"not {column.kind}s"
            notify(f"`{self.name}`: treating {count:,} of its cells as empty ({what}): {shown}")
        return (np.array(found, np.float64)[self._codes] - column.mean) / column.std

    def labels(self) -> set[str]:
        """Return the categories that occur, in lower case."""
        return {self._label(text) for text in self.texts if text}

    def _numbers(self) -> list[float]:
        found = [parse_number(text, self._point or ".") for text in self.texts]
        for text, value in zip(self.texts, found, strict=True):
            if not self._point and abs(parse_number(text, ",") - value) > 0:
                hint = "save numbers without thousands separators, or the file with commas between its cells"
                raise ConfigError(f"in the column `{self.name}`, {text} may have decimals or thousands", hint)
        return found

    def _label(self, text: str) -> str:
        """Normalise numeric labels, so that `1`, `1.0` and `1,00` are one category."""
        value = parse_number(text, self._point or ".") if text[:1].isdigit() else nan
        return f"{value:.15g}" if isfinite(value) else text


def _kind(given: list[tuple[str, int]], decimal: str) -> Literal["number", "date", "category"]:
    least = TYPE_FRACTION_MIN * sum(count for _, count in given)
    if sum(count for text, count in given if isfinite(parse_number(text, decimal))) >= least:
        return "number"
    orders = (True, False)
    dated = (
        count for text, count in given if any(isfinite(parse_date(text, day_first=one)) for one in orders)
    )
    return "date" if sum(dated) >= least else "category"


def encode_rows(schema: TableSchema, rows: Tensor) -> Tensor:
    """Expand the output of `ParsedColumn.read` from (rows, columns) to (rows, model inputs)."""
    pieces = []
    for column, values in zip(schema.inputs, rows.split(1, 1), strict=True):  # type: ignore[no-untyped-call]
        if column.kind == "category":
            pieces.append(values == torch.arange(column.width, device=rows.device))
        else:
            pieces += [values.nan_to_num().clamp(-CLIP, CLIP), values.isnan()]
    return torch.cat(pieces, 1).float()
