"""Finds the column that says which rows belong together, such as `patient_id`.

Columns for kinds of things, such as `store_id`, do not count: predictions are for the same ones.
"""

import re
from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from p2ptrain.data.sources.cells import MISSING, column_key
from p2ptrain.data.sources.groups import Groups
from p2ptrain.data.sources.splits import Numbers
from p2ptrain.tasks.table.columns import CATEGORIES_MAX, ParsedColumn
from p2ptrain.tasks.table.config import Config

REPEATS_MIN = 0.05
"""At least this share of the rows repeats an earlier row's identifier."""

KINDS_MAX = 5
"""A column such as `customer` with no more words than these holds kinds, such as `new` and `old`."""

SAMPLE_ROWS, SAMPLE_COLUMNS = 4096, 64
UNNAMED_MIN, CONSTANTS_MIN = 20, 2
"""Under any other heading, an identifier has so many values, and so many columns stay the same for each."""

_ONE = (
    "patient|pat|participant|proband|volunteer|respondent|customer|cust|client|user|person|individual|student"
    "|pupil|employee|speaker|machine|animal|email|mrn|kunden?|patienten|maschinen?|paciente|cliente|klant"
)
_ONE_IF_NUMBERED = (
    "subject|subj|member|child|household|family|account|card|player|athlete|driver|author|writer|device|sensor"
    "|unit|engine|motor|turbine|pump|meter|asset|equipment|vehicle|battery|serial|cow|plant|tree|specimen|group"
)
_NUMBER = "id|identifier|uuid|guid|no|nr|nbr|num|number|nummer|numero|code|key|ref"
_IDENTIFIER = re.compile(
    f"(?:{_NUMBER})?(?:{_ONE})(?:{_NUMBER}|name)?|(?:{_ONE_IF_NUMBERED})(?:{_NUMBER})|id(?:{_ONE_IF_NUMBERED})"
)
_BARE = re.compile("subject|subj|serial|[ps]?id")
_ENDS_IN_ID = re.compile(r"[\W_](?i:id|uuid)$|[a-z](?:ID|Id)$")
_THINGS = re.compile(
    "product|item|article|sku|movie|model|make|brand|store|shop|branch|dep|team|school|compan|city|town|count[yr]"
    "|state|region|district|area|location|neighbo|station|zip|post|categor|type|class|kind|species|status"
    "|year|month|week|day|date|time|hour"
)


class Grouping(NamedTuple):
    """A column's name, and each row's group."""

    name: str
    numbers: Numbers

    def of_rows(self, rows: Any, cfg: Config) -> Groups:
        is_named = column_key(str(cfg.groups)) == column_key(self.name)
        return Groups(self.numbers[rows], f"values of `{self.name}`", is_named)


def find(cfg: Config, table: Mapping[str, ParsedColumn]) -> Grouping | None:
    """Return the column that `groups` names, or else the likeliest. A person or a machine comes first."""
    if cfg.has_no_groups:
        return None
    if cfg.groups and (named := table.get(column_key(str(cfg.groups)))):
        return Grouping(named.name, _numbers(named))
    others = [one for key, one in table.items() if key != column_key(str(cfg.target))]
    for rank in (_names_one, _has_many_ids):
        found = [Grouping(one.name, _numbers(one)) for one in others if rank(one)]
        if found := [one for one in found if _repeats(one.numbers)]:
            return max(found, key=lambda one: one.numbers.max())
    column = _by_constants(others, list(table.values()))
    return None if column is None else Grouping(column.name, _numbers(column))


def _letters(column: ParsedColumn) -> str:
    return "".join(filter(str.isalpha, column.name.casefold().replace("#", "id")))


def _are_codes(column: ParsedColumn) -> bool:
    """Return whether its cells are no measured numbers."""
    return not any(re.fullmatch(r"-\d+|-?\d*[.,]\d*[1-9]\d*(e.*)?", one.strip()) for one in column.some_cells)


def _names_one(column: ParsedColumn) -> bool:
    heading = _letters(column)
    if not (_IDENTIFIER.fullmatch(heading) or _BARE.fullmatch(heading)):
        return False
    cells = column.some_cells
    has_digits = all(re.search(r"\d", one) for one in cells)
    if re.search(f"(?:{_NUMBER})$", heading):
        return len(cells) > 1 and _are_codes(column)
    is_many = len(cells) > KINDS_MAX and (has_digits or not _BARE.fullmatch(heading))
    return (is_many or (has_digits and len(cells) > 2)) and _are_codes(column)


def _has_many_ids(column: ParsedColumn) -> bool:
    is_id = _ENDS_IN_ID.search(column.name) and not _THINGS.search(_letters(column))
    return bool(is_id) and len(column.some_cells) > CATEGORIES_MAX and _are_codes(column)


def _numbers(column: ParsedColumn) -> Numbers:
    """Number the distinct cells, whatever their letter case. Each empty one is a group of its own."""
    encoded = column.raw.encoded
    texts = pc.utf8_lower(pc.utf8_trim_whitespace(encoded.dictionary))
    tidied = pc.dictionary_encode(texts)
    is_empty = pc.is_in(tidied.dictionary, pa.array(sorted(MISSING | {""}))).to_numpy(zero_copy_only=False)
    numbers: Numbers = tidied.indices.to_numpy().astype(np.int64)[encoded.indices.to_numpy()]
    empty = np.flatnonzero(is_empty[numbers])
    numbers[empty] = len(is_empty) + np.arange(len(empty))
    return numbers


def _repeats(numbers: Numbers) -> bool:
    return bool(np.count_nonzero(np.bincount(numbers)) <= (1 - REPEATS_MIN) * len(numbers))


def _by_constants(candidates: list[ParsedColumn], columns: list[ParsedColumn]) -> ParsedColumn | None:
    """Find an identifier by the columns that it fixes, as a patient has one age and one sex.

    Numbers must also come in runs, since an age fixes a year of birth and an age group just as well.
    """
    codes = {
        one: pc.dictionary_encode(one.raw.cells[:SAMPLE_ROWS]).combine_chunks().indices.to_numpy()
        for one in columns[:SAMPLE_COLUMNS]
    }
    cells = np.stack(list(codes.values()))
    is_varied = np.array([np.bincount(one).max() < 0.8 * len(one) for one in cells])
    for column in (one for one in candidates if one in codes and not _THINGS.search(_letters(one))):
        own = codes[column]
        first = np.unique(own, return_index=True)[1]
        if not UNNAMED_MIN <= len(first) <= len(own) / 2:
            continue
        is_constant = (cells == cells[:, first[own]]).all(1)
        if np.count_nonzero(is_constant & is_varied) <= CONSTANTS_MIN or is_constant.all():
            continue
        is_in_runs = np.count_nonzero(np.diff(own)) < 1.2 * len(first)
        kind = getattr(column.describe(), "kind", "category") if _are_codes(column) else ""
        if kind == "category" or (kind == "number" and is_in_runs):
            return column
    return None
