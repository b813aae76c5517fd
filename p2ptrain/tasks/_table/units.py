"""Finds the columns of a member's table that seem to be in another unit than the founder's.

Another unit multiplies a column. Members whose values truly differ, as regions do, mostly shift it.
"""

from collections.abc import Mapping

from p2ptrain.tasks._data.sources.cells import column_key
from p2ptrain.tasks._table.columns import ParsedColumn
from p2ptrain.tasks._table.schema import ColumnSpec, TableSchema

FACTOR = 4.0
"""Values this many times as large or as small are suspect, as with cents, months or percent (guess)."""

FACTOR_APART, APART = 1.5, 1.2
"""The first figure is enough if the centres are the second times both spreads apart, as with pounds."""


def differences(table: Mapping[str, ParsedColumn], schema: TableSchema) -> list[str]:
    """Describe each such column, the target first."""
    found = []
    for theirs in (schema.target, *schema.columns):
        column = table.get(column_key(theirs.name))
        if column is None or theirs.kind != "number" or theirs.is_constant:
            continue
        is_robust = schema.edition > 1 and theirs is not schema.target
        own = column.scaled(theirs, is_robust=is_robust)
        if own is not None and _differ(own, theirs):
            found.append(
                f"`{theirs.name}` is about {_shown(own)} here, and {_shown(theirs)} at the founder's"
            )
    return found


def warning(found: list[str]) -> str:
    more = f", and {len(found) - 3} more columns differ" if found[3:] else ""
    return f"{'; '.join(found[:3])}{more}; check that the units are the same" if found else ""


def _differ(one: ColumnSpec, other: ColumnSpec) -> bool:
    small, large = sorted(abs(spec.mean) + spec.std for spec in (one, other))
    apart = abs(one.mean - other.mean) / (one.std + other.std)
    return large > FACTOR * small or (large > FACTOR_APART * small and apart > APART)


def _shown(column: ColumnSpec) -> str:
    return " ± ".join(f"{float(f'{one:.3g}'):,.12g}" for one in (column.mean, column.std))
