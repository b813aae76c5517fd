"""What all experiments share: their forms, and how their rows are grouped."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from enum import StrEnum
from statistics import fmean
from typing import Any

Row = dict[str, Any]

START_STEPS = 2


class Form(StrEnum):
    QUICK = "quick"
    """A few minutes on one core."""
    CPU = "cpu"
    """What the manual reports."""
    FULL = "full"
    """The document's own settings, for a GPU."""
    START = "start"
    """The first steps of `full`, to see that it runs and fits."""

    @property
    def is_large(self) -> bool:
        return self in (Form.FULL, Form.START)

    def steps(self, planned: int) -> int:
        return START_STEPS if self is Form.START else planned


@dataclass(frozen=True)
class Run:
    """One measurement, not yet made. `names` tells it from the others; its result is stored beside them."""

    names: Row
    measure: Callable[[], Row]


def seeds_of(form: Form, count: int = 3) -> range:
    return range(1, 2 if form in (Form.QUICK, Form.START) else count + 1)


def select(rows: Iterable[Row], **names: object) -> list[Row]:
    return [row for row in rows if all(row.get(name) == value for name, value in names.items())]


def values_of(rows: Iterable[Row], name: str) -> list[Any]:
    """Return the different values of a field, in their first order."""
    return list(dict.fromkeys(row[name] for row in rows if name in row))


def mean_of(rows: Iterable[Row], name: str) -> float:
    return fmean(row[name] for row in rows)
