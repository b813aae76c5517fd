"""Finds the columns of a member's table that seem to be in another unit than the founder's.

Another unit multiplies a column. Members whose values truly differ, as regions do, mostly shift it.
"""

from collections.abc import Iterable, Mapping
from contextlib import suppress

from p2ptrain.data.sources.cells import column_key
from p2ptrain.data.table_schema import ColumnSpec, TableSchema
from p2ptrain.tasks.table.columns import ParsedColumn
from p2ptrain.tasks.table.config import Config

COLUMNS_MAX = 200
CODES_MAX = 10

FACTOR = 4.0
"""Values this many times as large or as small are suspect, as with cents, months or percent (guess)."""

FACTOR_APART, APART = 1.5, 1.2
"""The first figure is enough if the centres are the second times both spreads apart, as with pounds."""


def digest(schema: TableSchema) -> str:
    """Return the founder's scales for the manifest, since a newcomer does not have the schema yet."""
    columns = (schema.target, *schema.columns)[:COLUMNS_MAX]
    return ",".join(f"{one.mean:.4g} {one.std:.4g}" if _has_scale(one) else "" for one in columns)


def in_digest(cfg: Config) -> list[ColumnSpec]:
    """Return the columns of numbers that `digest` has described. It may describe none."""
    found = []
    for name, scale in zip([str(cfg.target), *cfg.columns.split("\n")], cfg.digest.split(","), strict=False):
        with suppress(ValueError):
            centre, spread = map(float, scale.split())
            found.append(ColumnSpec(name, "number", centre, spread))
    return found


def differences(cfg: Config, table: Mapping[str, ParsedColumn], founders: Iterable[ColumnSpec]) -> list[str]:
    """Describe each of the founder's columns that seems to be in another unit here."""
    found = []
    for theirs in filter(_has_scale, founders):
        key = column_key(theirs.name)
        is_robust = cfg.chosen_edition > 1 and key != column_key(str(cfg.target))
        own = table[key].scaled(theirs, is_robust=is_robust) if key in table else None
        if own is not None and _differ(own, theirs) and not _are_codes(table[key], own, theirs):
            found.append(
                f"`{theirs.name}` is about {_shown(own)} here, and {_shown(theirs)} at the founder's"
            )
    return found


def _has_scale(column: ColumnSpec) -> bool:
    return column.kind == "number" and not column.is_constant and column.std > 0


def warning(found: list[str]) -> str:
    more = f", and {len(found) - 3} more columns differ" if found[3:] else ""
    return f"{'; '.join(found[:3])}{more}; check that the units are the same" if found else ""


def _are_codes(column: ParsedColumn, *scales: ColumnSpec) -> bool:
    """A flag or a grade has no unit, however much its shares differ."""
    return len(column.some_cells) <= CODES_MAX and all(abs(one.mean) + one.std <= CODES_MAX for one in scales)


def _differ(one: ColumnSpec, other: ColumnSpec) -> bool:
    small, large = sorted(abs(spec.mean) + spec.std for spec in (one, other))
    apart = abs(one.mean - other.mean) / (one.std + other.std)
    return large > FACTOR * small or (large > FACTOR_APART * small and apart > APART)


def _shown(column: ColumnSpec) -> str:
    return " ± ".join(f"{float(f'{one:.3g}'):,.12g}" for one in (column.mean, column.std))
