"""Parses a table's columns: what each holds, and its values by the swarm's schema.

Plain numbers are converted in bulk. Every other distinct cell is read once, by `cells.py`. Ambiguous values
are errors and are never guessed.
"""

import re
import zlib
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import cached_property
from itertools import chain
from math import isfinite, nan
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc
from msgspec.structs import replace

from p2ptrain.data.sources import dates, prices
from p2ptrain.data.sources.cells import (
    MISSING,
    PLAIN,
    Spelling,
    date_order,
    decimal_mark,
    missing_marks,
    normalise_cell,
    parse_date,
    parse_dates,
    parse_hour,
    parse_number,
    tidy,
)
from p2ptrain.data.sources.reading_report import listed, notify
from p2ptrain.data.table_schema import CLASSES_MAX, SPARE_INPUTS, ColumnSpec, Kind
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.tasks.table import early_cells, scaling
from p2ptrain.tasks.table.reading import SAMPLE_CELLS, RawColumn, RawTable, as_floats

CATEGORIES_MAX = 100
NUMBERED_CLASSES_MAX = 10
SEEN_MIN = 3
"""Rarer categories cannot be learnt, and could leak a person's name into the schema, which members see."""

TYPE_FRACTION_MIN = 0.9
WORDS_MAX = 3
"""Among many numbers, so few distinct words are marks such as `None` or `unknown`, however frequent."""
ID = re.compile(r"(^|[ _-])(?i:id|index|uuid)$|[a-z](ID|Id)$|^(?i:unnamed|customerid|userid|rownumber)")

TIMESTAMP = r"^(\d{1,4}[./-]\d\d?[./-]\d{1,4}),?[ tT]\d\d?:.*$"

DAY_OF_TIMESTAMP = r"^\s*\d{1,4}[./-] ?\d\d?[./-] ?\d{1,4},?(?:([ tT]\d\d?:\d\d)(?::[\d.,]+)?)?"
BEFORE_TIME = r"^.*?(\d\d?:\d\d)(?::[\d.,]+)?"

ONE_VALUE = "only one value"

DISTINCT_MANY, THREADS = 20_000, 4

Floats = npt.NDArray[np.float64]

THURSDAY = 3
"""The weekday of 1 January 1970, if Monday is 0."""


class Distinct(NamedTuple):
    """Distinct cells in the order of their first rows, the same in lower case, and each row's index."""

    spelt: list[str]
    texts: list[str]
    codes: npt.NDArray[np.int32]

    @classmethod
    def of(cls, cells: Any) -> Distinct:
        encoded = (
            cells if isinstance(cells, pa.DictionaryArray) else pc.dictionary_encode(cells).combine_chunks()
        )
        codes, spelt = encoded.indices.to_numpy(), encoded.dictionary.to_pylist()
        return cls(spelt, [tidy(text).casefold() for text in spelt], codes)

    @property
    def counts(self) -> npt.NDArray[np.int64]:
        return np.bincount(self.codes, minlength=len(self.texts))


class Values(NamedTuple):
    """Each row's value or NaN; how many cells are neither a value nor missing, and the first of those."""

    rows: Floats
    odd_count: int
    odd: list[str]

    @classmethod
    def of(cls, distinct: Distinct, convert: Callable[[list[str]], list[float]]) -> Values:
        found = convert(distinct.texts)
        odd = [
            at for at, value in enumerate(found) if distinct.texts[at] not in MISSING and not isfinite(value)
        ]
        rows = np.array(found, np.float64).take(distinct.codes)
        return cls(rows, int(distinct.counts[odd].sum()) if odd else 0, [distinct.spelt[at] for at in odd])


def first_distinct(cells: Any, count: int = SAMPLE_CELLS) -> list[str]:
    """Return a column's first distinct cells."""
    found = pc.unique(cells[: 16 * count])
    found = found if len(found) >= count else pc.unique(cells)
    return list(found[:count].to_pylist())


class ParsedColumn:
    """A column's parsed values.

    `decimal` is the file's decimal mark, or empty if unknown. `first` is `first_distinct`, if that is known.
    """

    def __init__(
        self, column: RawColumn, decimal: str, first: Sequence[str] = (), spelling: Spelling | None = None
    ) -> None:
        self.name, self._cells, self.raw = column.name, column.cells, column
        self._spelling = spelling or Spelling()
        if marks := self._spelling.missing:
            is_missing = pc.is_in(pc.utf8_lower(pc.utf8_trim_whitespace(self._cells)), pa.array(list(marks)))
            self._cells, first = pc.if_else(is_missing, "", self._cells), ()
        self._sample = {one: normalise_cell(one) for one in first or first_distinct(self._cells)}
        self._amount = _amount_reader(self._sample, self._spelling)
        self._point = decimal_mark(map(self._amount, self._sample.values())) or decimal
        self._day_first = self._spelling.day_first

    def fall_back_on(self, column: ColumnSpec) -> None:
        """Read unclear numbers and dates as the founder's were read."""
        self._point = self._point or column.decimal
        self._day_first = column.day_first if self._day_first is None else self._day_first

    def __len__(self) -> int:
        return len(self._cells)

    def describe(self, *, predict: str | None = None, as_category: bool = False) -> ColumnSpec | str:
        """Infer the column's encoding, or return why it is unusable. `predict` is given for the target."""
        if len({tidy(text).casefold() for text in self._sample} - self._marks) < 2:
            return ONE_VALUE
        if self.kind != "category" and predict != "classes" and not as_category:
            numbers = self.read(ColumnSpec(self.name, self.kind), quietly=True)
            numbers = numbers if np.isfinite(numbers.sum()) else numbers[np.isfinite(numbers)]
            starts = numbers[:SAMPLE_CELLS], numbers
            is_whole = self.kind == "number" and all((one == np.floor(one)).all() for one in starts)
            if predict is None and is_whole and self._is_identifier(numbers):
                return "an identifier"
            if not (predict == "auto" and is_whole and len(np.unique(numbers)) <= NUMBERED_CLASSES_MAX):
                order = date_order(self._days.texts) if self.kind == "date" else None
                mean, std = float(numbers.mean()), float(numbers.std()) or 1.0
                return ColumnSpec(self.name, self.kind, mean, std, (), self._point, order)
        if predict == "number" or self._is_free_text():
            return self._unusable
        seen, spelt = self._counted()
        common = [one for one in sorted(seen, key=lambda one: (-seen[one], one)) if seen[one] >= SEEN_MIN]
        kept = list(seen) if predict else common[:CATEGORIES_MAX]
        if len(kept) > CLASSES_MAX or sum(seen[one] for one in common) < seen.total() / 4:
            return self._unusable
        return ColumnSpec(self.name, "category", categories=tuple(spelt[one] for one in sorted(kept)))

    @property
    def _unusable(self) -> str:
        amounts = (prices.amount(one) for one in self._sample.values() if one)
        are_prices = all(isfinite(parse_number(one, self._point or ".")) for one in amounts)
        is_mixed = are_prices and self.kind == "category"
        return "prices in several currencies" if is_mixed else "free text or identifiers"

    def inputs(self, edition: int, *, as_category: bool = False) -> list[ColumnSpec] | str:
        """Return the model's inputs from this column, or why it is unusable."""
        found = self.describe(as_category=as_category)
        if edition == 1:
            return found if isinstance(found, str) else [found]
        if found == ONE_VALUE:
            return self._constant(as_category=as_category)
        if isinstance(found, str) or found.kind == "category":
            return found if isinstance(found, str) else [found]
        centre, spread = scaling.scale_of(self._finite(found.kind))
        return [replace(found, mean=centre, std=spread), *self._parts(found)]

    def _constant(self, *, as_category: bool) -> list[ColumnSpec] | str:
        seen, spelt = self._counted()
        if len(seen) != 1 or seen.total() < SEEN_MIN:
            return "empty" if not seen else ONE_VALUE
        constant = ColumnSpec(self.name, "category", is_optional=True, is_constant=True)
        if as_category or self.kind == "category":
            return [replace(constant, categories=tuple(spelt.values()))]
        try:
            centre, spread = scaling.scale_of(self._finite(self.kind))
        except ConfigError:  # one cell cannot show how numbers or dates are written
            return ONE_VALUE
        return [replace(constant, kind=self.kind, mean=centre, std=spread, decimal=self._point)]

    def _parts(self, column: ColumnSpec) -> list[ColumnSpec]:
        """Return the weekday and the hour of a column of dates, if they vary."""
        if column.kind != "date":
            return []
        parts = (replace(column, kind=kind, mean=0.0, std=1.0) for kind in ("weekday", "hour"))
        return [one for one in parts if len(found := self._finite(one.kind)) and np.ptp(found) > 0]

    def _finite(self, kind: Kind) -> Floats:
        numbers = self.read(ColumnSpec(self.name, kind), quietly=True)
        return numbers if np.isfinite(numbers.sum()) else numbers[np.isfinite(numbers)]

    def scaled(self, column: ColumnSpec, *, is_robust: bool) -> ColumnSpec | None:
        """Return a column of numbers with the centre and the spread that it has here; None if all are 0."""
        numbers = self._finite("number")
        if not len(numbers) or not np.ptp(numbers) + abs(numbers[0]):
            return None
        if not is_robust:
            numbers = np.delete(numbers, scaling.wrong_cells(numbers))
            return replace(column, mean=float(numbers.mean()), std=float(numbers.std()))
        centre, spread = scaling.scale_of(numbers)
        return replace(column, mean=centre, std=spread)

    def wrong_cells(self, column: ColumnSpec) -> npt.NDArray[np.int64]:
        """Return the rows whose number or date lies far outside all others of this table."""
        if column.kind not in ("number", "date"):
            return np.zeros(0, np.int64)
        return scaling.wrong_cells(self.read(ColumnSpec(self.name, column.kind), quietly=True))

    def without_wrong_cells(self, target: ColumnSpec) -> ColumnSpec:
        """Return a target's description, with the mean and the deviation of its other cells."""
        if not len(wrong := self.wrong_cells(target)):
            return target
        numbers = np.delete(self.read(ColumnSpec(self.name, target.kind), quietly=True), wrong)
        return replace(target, mean=float(np.nanmean(numbers)), std=float(np.nanstd(numbers)) or 1.0)

    @property
    def some_cells(self) -> list[str]:
        """The first distinct cells that are not empty."""
        return [one for one in self._sample if tidy(one).casefold() not in self._marks]

    def _counted(self) -> tuple[Counter[str], dict[str, str]]:
        """Return how often each label occurs, and how it is first spelt."""
        seen, spelt, distinct = Counter[str](), dict[str, str](), self._distinct
        for text, raw, count in zip(distinct.texts, distinct.spelt, distinct.counts, strict=True):
            if text not in self._marks:
                seen[label := self._label(text)] += int(count)
                spelt.setdefault(label, tidy(raw) if label == text else label)
        return seen, spelt

    def new_classes(self, known: Sequence[str]) -> tuple[str, ...]:
        """Return the labels that are none of the `known`, as they are spelt here."""
        spelt = self._counted()[1]
        return tuple(dict.fromkeys(spelt[self._label(text)] for text in self.unknown(known)))

    def new_categories(self, known: Sequence[str]) -> tuple[str, ...]:
        """Return those of them that a schema from this table would have."""
        seen, spelt = self._counted()
        common = sorted(seen, key=lambda one: (-seen[one], one))[:CATEGORIES_MAX]
        unknown = set(map(self._label, self.unknown(known)))
        return tuple(spelt[one] for one in common if one in unknown and seen[one] >= SEEN_MIN)

    def read(self, column: ColumnSpec, *, quietly: bool = False) -> Floats:
        """Return each row's standard score or category index; NaN if it is missing or unknown. Read-only.

        Raises:
            ConfigError: the values are ambiguous, or their type does not match the swarm's schema.
        """
        if column.kind == "hour":
            return self._hours
        if column.kind == "weekday":
            return (self._dates.rows + THURSDAY) % 7
        if column.kind == "category":
            found = Values.of(self._distinct, lambda texts: self._codes(texts, column))
        else:
            found = self._dates if column.kind == "date" else self._numbers
        count, shown = found.odd_count, listed(found.odd, 3)
        has_marks = len(found.odd) <= WORDS_MAX and (count < len(found.rows) or found.odd == ["None"])
        if count > len(found.rows) / 2 and column.kind != "category" and not has_marks:
            raise ConfigError(
                f"`{self.name}` is a {column.kind} in the swarm, but contains {shown} here", "correct it"
            )
        if count and not quietly:
            what = "rare or unknown categories" if column.kind == "category" else f"not {column.kind}s"
            notify(f"`{self.name}`: treating {count:,} of its cells as empty ({what}): {shown}")
        if (column.mean, column.std) == (0, 1):
            return found.rows
        scores = found.rows - column.mean
        return np.divide(scores, column.std, out=scores)

    def labels(self) -> set[str]:
        """Return the categories that occur, in lower case."""
        return {self._label(text) for text in self._distinct.texts if text not in self._marks}

    def unknown(self, categories: Sequence[str]) -> list[str]:
        """Return the labels that are none of these categories."""
        texts = sorted(set(self._distinct.texts) - self._marks - MISSING)
        return [
            one for one, at in zip(texts, self._indices(texts, categories), strict=True) if not isfinite(at)
        ]

    def look_alikes(self) -> list[str]:
        """Return two cells such as 3.1 and 3.10, if so few are distinct that they may be codes."""
        seen: dict[str, str] = {}
        for label in map(self._label, self._sample.values()) if len(self._sample) <= CATEGORIES_MAX else ():
            if (other := seen.setdefault(self._as_number(label, "."), label)) != label:
                return [other, label]
        return []

    def filled(self, rows: Any) -> Any:
        """Return those of these rows whose cell is not blank."""
        if not len(rows):
            return rows
        return rows[pc.not_equal(pc.utf8_trim_whitespace(self.raw.cells.take(rows)), "").to_numpy()]

    def spelt(self, rows: Any) -> str:
        cells = first_distinct(self.raw.cells.take(rows), 50) if len(rows) else []
        return listed((one.strip() or "empty" for one in cells), 3)

    def explain(self, column: ColumnSpec, rows: Any) -> str:
        what = "missing, rare or unknown" if column.kind == "category" else f"no {column.kind}"
        return f"empty for the model, as `{self.name}` is {what}: {self.spelt(rows)}"

    def _codes(self, texts: list[str], column: ColumnSpec) -> list[float]:
        """Return `_indices`. With spare inputs, any other value has a negative number from its hash."""
        found = self._indices(texts, column.categories)
        for at, text in enumerate(texts) if column.spare else ():
            if not isfinite(found[at]) and text not in self._marks:
                found[at] = -1 - zlib.crc32(self._label(text).encode(errors="replace")) % SPARE_INPUTS**2
        return found

    def _indices(self, texts: list[str], categories: Sequence[str]) -> list[float]:
        """Return the number of each cell's category, or NaN.

        A spreadsheet may have saved `007` as `7`, so the value decides if the spelling is unknown.
        """
        known = {name.casefold(): float(at) for at, name in enumerate(categories)}
        by_value = {self._as_number(name, "."): at for name, at in known.items()}
        by_value = by_value if len(by_value) == len(known) else {}
        return [
            known.get(self._label(one), by_value.get(self._as_number(one, self._point), nan)) for one in texts
        ]

    @cached_property
    def _marks(self) -> frozenset[str]:
        if self._spelling.missing is not None:
            return frozenset({""})
        return missing_marks(self._sample)

    @cached_property
    def _distinct(self) -> Distinct:
        return Distinct.of(self.raw.encoded if self._cells is self.raw.cells else self._cells)

    @cached_property
    def kind(self) -> Kind:
        """Judge by the first distinct cells, weighted by how often they occur in the whole column."""
        given = {raw: text for raw, text in self._sample.items() if text}
        is_number = [isfinite(parse_number(self._amount(one), self._point or ".")) for one in given.values()]
        if not given:
            return "category"
        if self._are_all(is_number):
            return "number"
        days = map(self._in_digits or str, given.values())
        is_date = [any(isfinite(parse_date(text, day_first=one)) for one in (True, False)) for text in days]
        if not any(is_number) and (self._are_all(is_date) or not any(is_date)):
            return "date" if any(is_date) else "category"
        codes = pc.index_in(self._cells, pa.array(list(given), pa.string())).drop_null().to_numpy()
        counts = np.bincount(codes, minlength=len(given))
        if counts[is_number].sum() >= TYPE_FRACTION_MIN * counts.sum():
            return "number"
        return "date" if counts[is_date].sum() >= TYPE_FRACTION_MIN * counts.sum() else "category"

    def _are_all(self, fits: list[bool]) -> bool:
        has_many = sum(fits) > NUMBERED_CLASSES_MAX
        return fits.count(False) <= WORDS_MAX * has_many

    def _is_identifier(self, numbers: Floats) -> bool:
        counts_rows = bool((np.diff(numbers) == 1).all())
        return counts_rows or (bool(ID.search(self.name)) and len(np.unique(numbers)) == len(numbers))

    def _is_free_text(self) -> bool:
        """Recognise a large column of nearly unique cells without normalising each."""
        if len(self._sample) < SAMPLE_CELLS:
            return False
        counts = pc.value_counts(self._cells.filter(pc.not_equal(self._cells, ""))).field(1).to_numpy()
        return len(counts) > DISTINCT_MANY and bool(counts[counts >= SEEN_MIN].sum() < counts.sum() / 8)

    @cached_property
    def _in_digits(self) -> Callable[[str], str] | None:
        return early_cells.in_digits if self._spelling.is_early else dates.reader(self._sample.values())

    @property
    def _has_worded_times(self) -> bool:
        return not self._spelling.is_early and self._in_digits is not None

    @cached_property
    def _days(self) -> Distinct:
        if any(":" in text for text in self._sample):
            time = (dates.TIME, " ") if self._has_worded_times else (TIMESTAMP, r"\1")
            found = Distinct.of(pc.replace_substring_regex(self._cells, *time))
        else:
            found = self._distinct
        return found._replace(texts=list(map(self._in_digits or str, found.texts)))

    @cached_property
    def _dates(self) -> Values:
        return Values.of(self._days, lambda texts: parse_dates(self.name, texts, self._day_first))

    @cached_property
    def _hours(self) -> Floats:
        """A date without a time has none. Only the time is kept of each cell, so few are distinct."""
        day = (BEFORE_TIME, r"0 \1") if self._has_worded_times else (DAY_OF_TIMESTAMP, r"0\1")
        times = Distinct.of(pc.replace_substring_regex(self._cells, *day))
        return np.array(list(map(parse_hour, times.texts)), np.float64).take(times.codes)

    @cached_property
    def _numbers(self) -> Values:
        rows = self.raw.floats if self._point == "." and self._cells is self.raw.cells else None
        if rows is None:
            with ThreadPoolExecutor(THREADS) as threads:  # Arrow frees the GIL
                rows = np.concatenate([np.zeros(0), *threads.map(self._plain_numbers, self._cells.chunks)])
        if -1e100 < rows.min(initial=0) <= rows.max(initial=0) < 1e100:
            return Values(rows, 0, [])
        is_other = ~(np.abs(rows) < 1e100)
        others = Values.of(Distinct.of(self._cells.filter(is_other)), self._parse_numbers)
        rows[is_other] = others.rows
        return others._replace(rows=rows)

    def _plain_numbers(self, cells: Any) -> Any:
        """Return NaN for every cell that is not a plain number."""
        if self._point == "." and (found := as_floats(cells)) is not None:
            return found
        none = pa.scalar(None, pa.string())
        plain = pc.if_else(pc.match_substring_regex(cells, PLAIN[self._point].pattern), cells, none)
        return pc.cast(pc.replace_substring(plain, ",", "."), pa.float64()).to_numpy(zero_copy_only=False)

    def _parse_numbers(self, texts: list[str]) -> list[float]:
        texts = list(map(self._amount, texts))
        found = [parse_number(text, self._point or ".") for text in texts]
        for text, value in zip(texts, found, strict=True):
            if not self._point and abs(parse_number(text, ",") - value) > 0:
                hint = "give `--set decimal=point` or `--set decimal=comma`"
                raise ConfigError(f"in the column `{self.name}`, {text} may have decimals or thousands", hint)
        return found

    def _label(self, text: str) -> str:
        """Make one category of `1`, `1.0` and `1,00`, but not of the codes `3.1` and `3.10`."""
        is_plain = PLAIN[self._point or "."].fullmatch(text)
        return re.sub(r"\.0+$", "", text.replace(",", ".")) if is_plain else text

    def _as_number(self, text: str, point: str) -> str:
        value = parse_number(self._amount(text), point or ".") if text[:1].isdigit() else nan
        return f"{value:.15g}" if isfinite(value) else text


def _amount_reader(cells: Collection[str], spelling: Spelling) -> Callable[[str], str]:
    return early_cells.amount if spelling.is_early else prices.reader(cells)


def parse_columns(table: RawTable, spelling: Spelling) -> dict[str, ParsedColumn]:
    """Parse every column. A column whose decimal mark is unclear has that of the others."""
    first = {name: one.first for name, one in table.columns.items()}
    amounts = (map(_amount_reader(some, spelling), map(normalise_cell, some)) for some in first.values())
    texts = chain.from_iterable(amounts)
    decimal = spelling.decimal or decimal_mark(texts) or ("." if table.separator == "," else "")
    return {name: ParsedColumn(one, decimal, first[name], spelling) for name, one in table.columns.items()}
