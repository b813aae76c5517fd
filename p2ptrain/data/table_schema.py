"""The swarm's description of a table, which is from the founder's: the columns, and how each is encoded."""

from itertools import accumulate
from typing import Literal

from msgspec import Struct

from p2ptrain.data.sources.cells import column_key

CLASSES_MAX = 1000

CLIP = 10.0
"""A standard score beyond this is far from the founder's values. Edition 1 cuts it off."""

Kind = Literal["number", "date", "category", "hour", "weekday"]
"""The last two are further inputs from a column of dates."""

SPARE_INPUTS = 16
"""Two of these stand for each value that a column without variety has in other members' tables."""


class ColumnSpec(Struct, frozen=True, omit_defaults=True):
    """A column's encoding: a standard score and a missing flag for numbers and dates, otherwise one-hot.

    decimal, day_first: how the founder's table is written, for predicting too few rows to tell.
    is_optional: it counts as empty in a table that lacks it. A member has added it, or it is constant.
    is_constant: the founder's table has one value in it. Another member's may have another.

    From edition 2 on, an input's `mean` is its median, and its `std` a spread; see `tasks/table/scaling.py`.
    """

    name: str
    kind: Kind
    mean: float = 0.0
    std: float = 1.0
    categories: tuple[str, ...] = ()
    decimal: str = ""
    day_first: bool | None = None
    is_optional: bool = False
    is_constant: bool = False

    @property
    def key(self) -> tuple[str, bool, bool]:
        """What tells it from a table's other inputs."""
        return column_key(self.name), self.kind == "hour", self.kind == "weekday"

    @property
    def is_part(self) -> bool:
        """Whether it is a further input from a column of dates."""
        return self.kind in ("hour", "weekday")

    @property
    def spare(self) -> int:
        """The inputs before those of the categories, which stand for other values."""
        return SPARE_INPUTS * (self.is_constant and self.kind == "category")

    @property
    def width(self) -> int:
        """The number of model inputs."""
        if self.kind == "category":
            return self.spare + len(self.categories)
        return {"hour": 3, "weekday": 7}.get(self.kind, 2)


class TableSchema(Struct, frozen=True, omit_defaults=True):
    """The columns that every member's table must have."""

    inputs: tuple[ColumnSpec, ...]
    target: ColumnSpec
    edition: int = 1

    @property
    def columns(self) -> tuple[ColumnSpec, ...]:
        """One input for each column."""
        return tuple(one for one in self.inputs if not one.is_part)

    @property
    def number_places(self) -> list[int]:
        """Where the scores of numbers, dates and hours are among the model's inputs."""
        starts = accumulate((one.width for one in self.inputs), initial=0)
        places = zip(starts, self.inputs, strict=False)
        return [at for at, one in places if one.kind in ("number", "date", "hour")]
