"""Compares a member's table with the swarm's schema: what does not fit, and what the model does not see."""

import hashlib
from collections.abc import Collection, Mapping

import numpy as np
from msgspec.structs import replace

from p2ptrain.data import own_files
from p2ptrain.data.additions import Additions, NewClassesError
from p2ptrain.data.sources.cells import column_key
from p2ptrain.data.sources.reading_report import listed
from p2ptrain.data.table_schema import ColumnSpec, TableSchema
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.tasks.table import identifying
from p2ptrain.tasks.table.columns import ParsedColumn
from p2ptrain.tasks.table.config import Config


def identifies(column: ParsedColumn, spec: ColumnSpec) -> str:
    """Return what a column holds if it identifies people, and otherwise "". `spec` describes it."""
    is_date = spec.kind not in ("number", "category")
    return "" if is_date else identifying.identifies(column.name, column.some_cells, spec.categories)


def new_columns(table: Mapping[str, ParsedColumn], known: Collection[str]) -> tuple[ColumnSpec, ...]:
    """Return the columns that a model could learn from, except those with the `known` keys."""
    return tuple(one for one in _usable_columns(table, known, 1) if not _identifies(table, one))


def additions(
    table: Mapping[str, ParsedColumn],
    schema: TableSchema,
    ignored: Collection[str],
    kept: Collection[str] = (),
) -> Additions:
    """Return what the schema lacks. As in the founder's table, rare categories are not named.

    Nor is anything of a column that identifies people, unless its key is among those `kept`.
    """
    target = table[column_key(schema.target.name)]
    classes = target.new_classes(schema.target.categories) if schema.target.categories else ()
    widened, new = (
        [one for one in some if column_key(one.name) in kept or not _identifies(table, one)]
        for some in _lacking(table, schema, ignored)
    )
    return Additions(classes, {one.name: one.categories for one in widened}, tuple(new))


def withheld(
    table: Mapping[str, ParsedColumn], schema: TableSchema, ignored: Collection[str], kept: Collection[str]
) -> list[str]:
    """Describe the columns that `additions` leaves out because they identify people."""
    lacking = (one for some in _lacking(table, schema, ignored) for one in some)
    found = ((one.name, _identifies(table, one)) for one in lacking if column_key(one.name) not in kept)
    return [f"{name} ({held})" for name, held in found if held]


def _lacking(
    table: Mapping[str, ParsedColumn], schema: TableSchema, ignored: Collection[str]
) -> tuple[list[ColumnSpec], list[ColumnSpec]]:
    """Return the schema's columns that have further categories here, with only those; and the new columns."""
    widened = []
    for spec in schema.inputs:
        column = table.get(column_key(spec.name))
        is_closed = spec.categories and not spec.spare
        if column is not None and is_closed and (new := column.new_categories(spec.categories)):
            widened.append(replace(spec, categories=new))
    known = [*ignored, *(column_key(one.name) for one in (*schema.inputs, schema.target))]
    return widened, _usable_columns(table, known, schema.edition)


def _usable_columns(
    table: Mapping[str, ParsedColumn], known: Collection[str], edition: int
) -> list[ColumnSpec]:
    columns = []
    for key, column in table.items():
        try:
            found = "known" if key in known else column.inputs(edition)
        except ConfigError:  # an ambiguous column that is not used must not keep a member out
            continue
        if not isinstance(found, str):
            columns += [one for one in found if not one.is_constant]
    return columns


def _identifies(table: Mapping[str, ParsedColumn], column: ColumnSpec) -> str:
    return identifies(table[column_key(column.name)], column)


def warning(lacking: Additions) -> str:
    """Say what the model does not see of a table; usually empty."""
    named = "; ".join(lacking.lines(3)[:3])
    return f"the model does not see {named}; `p2ptrain swarm add` helps" if lacking else ""


def check(cfg: Config, table: dict[str, ParsedColumn]) -> None:
    """Raise ConfigError if a table lacks columns, has other labels, or is not the one that all must have."""
    target_key, names = column_key(str(cfg.target)), cfg.columns.split("\n")
    needed = [name for name in names if name not in cfg.optional.split("\n")]
    if lacking := listed(name for name in needed if column_key(name) not in table):
        raise ConfigError(f"the columns differ: this table lacks {lacking}", "add or rename them")
    if cfg.classes and (extra := listed(table[target_key].unknown(cfg.classes.split("\n")))):
        problem = f"the labels differ: only here: {extra}; the swarm has {listed(cfg.classes.splitlines())}"
        hint = f"rename them in the column `{table[target_key].name}`, or delete those rows"
        new = table[target_key].new_classes(cfg.classes.split("\n"))
        raise NewClassesError(problem, hint, new) if cfg.data == "own" else ConfigError(problem, hint)
    if cfg.data == "same":
        own_files.check_same(cfg, digest(table, names, target_key))


def digest(table: dict[str, ParsedColumn], names: list[str], target_key: str) -> str:
    """Hash the parsed values, so that the digest does not depend on how the table was saved."""
    whole = hashlib.sha256()
    for values in (table[name] for name in (*map(column_key, names), target_key) if name in table):
        found = values.describe()
        kind = found.kind if isinstance(found, ColumnSpec) else "category"
        labels = tuple(sorted(values.labels())) if kind == "category" else ()
        numbers = values.read(ColumnSpec("", kind, categories=labels), quietly=True)
        whole.update(repr(labels).encode() + np.nan_to_num(numbers, nan=np.inf).tobytes())
    return whole.hexdigest()[:32]
