"""Finds the column that says when each row happened, and the rows that are the newest by it."""

import re
from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np

from p2ptrain.data.sources.cells import column_key
from p2ptrain.data.sources.splits import TEST, TRAIN, Numbers
from p2ptrain.data.table_schema import ColumnSpec
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.tasks.table.columns import ParsedColumn
from p2ptrain.tasks.table.config import Config

SHARE, SHARE_MAX = 0.1, 0.15
"""Of the rows that are tested. Up to the second figure, those of one time stay together."""
ORDERED_SHARE = 0.9
"""Rows are in the order of a column if this share of its steps goes one way."""
TIMES_MIN = 8
"""Unless the rows are in its order, a column with fewer values does not tell the newest."""

_NUMBERED = re.compile(
    r"(?:^|[\W_])(?:(year|jahr|год)|month|week|day|date|time|timestamp|месяц|день)$", re.IGNORECASE
)
_STAMP = re.compile("timestamp|unix", re.IGNORECASE)
_OF_A_PERSON = re.compile("birth|born|dob|geburt|naissance|nacimiento|рожд", re.IGNORECASE)


class Timing(NamedTuple):
    """A column's name; each row's time or NaN; and 1 or -1 if the rows are in its order, or else 0."""

    name: str
    times: Any
    direction: int


def find(cfg: Config, table: Mapping[str, ParsedColumn]) -> Timing | None:
    """Return the column that `time` names, or else the likeliest. One that orders the rows comes first."""
    if cfg.time or cfg.schema:  # a swarm keeps what its founder has found
        named = table.get(column_key(str(cfg.time))) if cfg.has_time else None
        return _read(named) if named else None
    others = [one for key, one in table.items() if key != column_key(str(cfg.target))]
    dates = [_read(one) for one in others if one.kind == "date" and not _OF_A_PERSON.search(one.name)]
    numbers = [_read(one) for one in others if one.kind == "number" and _NUMBERED.search(one.name)]
    found = [one for one in dates if one and (one.direction or _has_many(one))]
    found += [one for one in numbers if one and _counts_time(one)]
    return max(found, key=lambda one: (abs(one.direction), -np.isnan(one.times).sum()), default=None)


def with_newest_tested(found: Numbers, timing: Timing, keys: Numbers, classes: Any) -> Numbers:
    """Return splits in which the newest rows are the test data. Rows whose `keys` are equal go together.

    A class that would lose half of its rows keeps its splits, as the model must learn it.
    """
    places = timing.direction * np.arange(len(found)) if timing.direction else keys
    order = np.lexsort((places, np.nan_to_num(timing.times, nan=-np.inf)))
    first = len(order) - max(1, round(SHARE * len(order)))
    is_newest = timing.times >= timing.times[order[first]]
    if not 0 < is_newest.mean() <= SHARE_MAX:
        is_newest = np.isin(np.arange(len(order)), order[first:])
    is_newest &= ~np.isin(keys, keys[~is_newest])
    result: Numbers = np.where(is_newest, TEST, np.where(found == TEST, TRAIN, found))
    if classes is not None:
        is_late = 2 * np.bincount(classes, is_newest) >= np.bincount(classes)
        result = np.where(is_late[classes], found, result)
    return result if np.isin(found, result).all() else found


def _read(column: ParsedColumn) -> Timing | None:
    try:
        times = column.read(ColumnSpec(column.name, column.kind), quietly=True)
    except ConfigError:  # the model does not see this column, or its reader says what is wrong with it
        return None
    if column.kind == "category" or np.isnan(times).mean() > 0.5:
        return None
    if column.kind == "date":
        times = times + np.nan_to_num(column.read(ColumnSpec(column.name, "hour"))) / 24
    return Timing(column.name, times, direction_of(times))


def direction_of(times: Any) -> int:
    ups, downs = _steps(times)
    is_ordered = max(ups, downs) >= max(2, ORDERED_SHARE * (ups + downs))
    return (1 if ups > downs else -1) * is_ordered


def _steps(times: Any) -> tuple[int, int]:
    steps = np.diff(times[~np.isnan(times)])
    return int(np.count_nonzero(steps > 0)), int(np.count_nonzero(steps < 0))


def _has_many(timing: Timing) -> bool:
    return len(np.unique(timing.times)) >= TIMES_MIN


def _counts_time(timing: Timing) -> bool:
    """A `year` in no order may be a car's, and a `month` that begins again says nothing without its year."""
    if _STAMP.search(timing.name):
        return _has_many(timing)
    is_year = (named := _NUMBERED.search(timing.name)) is not None and named[1]
    return bool(timing.direction and (is_year or not min(_steps(timing.times))))
