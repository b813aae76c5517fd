"""What the tables share."""

from collections.abc import Callable, Iterable, Iterator
from statistics import fmean
from typing import Any

from lab.results import stored

Rows = Iterator[tuple[object, ...]]

TABLES: dict[str, Callable[[], Rows]] = {}


def table(make: Callable[[], Rows]) -> Callable[[], Rows]:
    TABLES[make.__name__] = make
    return make


def results_of(name: str) -> dict[str, Any]:
    return {one["row"]: one["result"] for one in stored("commands") if one["table"] == name}


def listed(values: Iterable[float], digits: int = 2) -> str:
    return ", ".join(f"{one:.{digits}f}" for one in values)


def span(values: Iterable[float], digits: int = 0) -> str:
    texts = [f"{one:z.{digits}f}" for one in sorted(values)]
    return texts[0] if texts[0] == texts[-1] else f"{texts[0]} to {texts[-1]}"


def mean_and_span(values: Iterable[float], digits: int) -> str:
    """Return the mean, with the range if the runs differ."""
    found = list(values)
    mean = f"{fmean(found):.{digits}f}"
    return mean if span(found, digits) == mean else f"{mean} ({span(found, digits)})"
