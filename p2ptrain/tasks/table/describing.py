"""Derives the swarm's schema from the founder's table and settings."""

from concurrent.futures import ThreadPoolExecutor

from msgspec.structs import replace

from p2ptrain.data import own_files
from p2ptrain.data.additions import Additions, typed_classes, with_names
from p2ptrain.data.sources.cells import column_key
from p2ptrain.data.sources.reading_report import listed
from p2ptrain.data.table_schema import ColumnSpec, TableSchema
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.manifest import Settings
from p2ptrain.protocol.types import clean
from p2ptrain.tasks.table import fit, reading
from p2ptrain.tasks.table.columns import ONE_VALUE
from p2ptrain.tasks.table.config import Config
from p2ptrain.tasks.table.own_table import OwnTable
from p2ptrain.trainer import swarm_files


def named_columns(cfg: Config, setting: str, table: OwnTable) -> set[str]:
    """Return the keys of the columns that a setting names. Raises ConfigError if the table lacks one."""
    keys = {column_key(name) for name in str(getattr(cfg, setting)).split(",")} - {""}
    if unknown := listed(sorted(keys - table.columns.keys())):
        raise ConfigError(f"the table has no column {unknown}", f"correct `{setting}`")
    return keys


def _target(cfg: Config, table: OwnTable) -> ColumnSpec:
    column = table.columns[key := column_key(str(cfg.target))]
    target = column.describe(predict=cfg.predict, as_category=key in named_columns(cfg, "categories", table))
    if isinstance(target, str):
        raise ConfigError(
            f"the column `{cfg.target}` cannot be predicted: it holds {target}", "choose another"
        )
    if cfg.predict == "auto" and target.kind == "number" and (alike := column.look_alikes()):
        raise ConfigError(
            f"in the column `{target.name}`, {' and '.join(alike)} may be one number or two codes",
            "give `--set predict=number` or `--set predict=classes`",
        )
    return column.without_wrong_cells(target) if cfg.chosen_edition > 1 and not cfg.outliers else target


def _grouping_key(cfg: Config, table: OwnTable) -> str:
    """Return the key of the column whose groups are held out. The model would only learn it by heart."""
    is_held = table.grouping and cfg.holds_groups and table.grouping.of_rows(slice(None), cfg).are_enough
    return column_key(table.grouping.name) if table.grouping and is_held else ""


def infer_schema(
    cfg: Config, table: OwnTable, target: ColumnSpec | None = None
) -> tuple[TableSchema, list[str]]:
    """Return the schema, and the columns that it leaves out. A `target` is taken as it is."""
    ignored, coded = named_columns(cfg, "ignore", table), named_columns(cfg, "categories", table)
    kept = named_columns(cfg, "keep", table) | coded
    key, grouping_key, edition = column_key(str(cfg.target)), _grouping_key(cfg, table), cfg.chosen_edition
    target = target or _target(cfg, table)
    inputs, left_out = list[ColumnSpec](), []
    personal = set[str]()

    def describe(at: str) -> list[ColumnSpec] | str:
        found = "ignored" if at in ignored else table.columns[at].inputs(edition, as_category=at in coded)
        if isinstance(found, str) or at in kept:
            return found
        if held := "" if cfg.source else fit.identifies(table.columns[at], found[0]):
            personal.add(at)
        return held or ("it groups the rows" if at == grouping_key else found)

    others = {at: one for at, one in table.columns.items() if at != key}
    with ThreadPoolExecutor(reading.THREADS) as threads:
        described = list(threads.map(describe, others))
    for one, found in zip(others.values(), described, strict=True):
        if isinstance(found, str):
            left_out.append(f"{one.name} ({found})")
            continue
        inputs += found
        if found[0].kind == "number" and (alike := one.look_alikes()):
            what = f"{' and '.join(alike)} are one number; for codes, give `--set categories=NAME`"
            table.account.note("column", what, one.name)
    if personal:
        names = [one.name for at, one in others.items() if at in personal]
        why = "other members would get what identifies people; `--set keep=NAME` uses one all the same"
        table.account.leave_out("column", why, *names, count=len(names))
    if all(one.is_constant for one in inputs):
        left_out += [f"{one.name} ({ONE_VALUE})" for one in inputs]
        raise ConfigError(
            f"no column is left to predict from: {listed(left_out)}",
            "add numbers or categories" + (", or give `--set keep=NAME`" if personal else ""),
        )
    invited = Additions(tuple(typed_classes(cfg.classes)))
    inputs.sort(key=lambda one: one.is_optional)  # only the others decide a row's split
    return widened_schema(TableSchema(tuple(inputs), target, edition), invited), left_out


def purpose(target: ColumnSpec) -> str:
    return f"predicts `{target.name}` ({listed(target.categories) or f'a {target.kind}'})"


def schema_settings(schema: TableSchema) -> Settings:
    """Store a schema among the swarm's files, and return the settings that refer to it."""
    names = [one.name for one in schema.columns]
    settings: Settings = {
        "schema": swarm_files.current().put_json(schema),
        "about": f"{purpose(schema.target)} from {listed(names)}",
        "columns": own_files.joined(names, "columns"),
        "classes": own_files.joined(schema.target.categories, "classes"),
    }
    optional = [one.name for one in schema.columns if one.is_optional]
    return settings | ({"optional": own_files.joined(optional, "columns")} if optional else {})


def widened_schema(schema: TableSchema, additions: Additions) -> TableSchema:
    """Return a table's schema with the additions at the ends. Raises ConfigError if they do not fit it."""
    if additions.classes and not schema.target.categories:
        raise ConfigError(f"`{schema.target.name}` is a {schema.target.kind}, and has no classes")
    inputs = {one.key: one for one in schema.inputs}
    for name, categories in additions.categories.items():
        column = inputs.get(ColumnSpec(name, "category").key)
        if column is None or column.kind != "category":
            raise ConfigError(f"the model has no column of categories `{clean(name)}`", "check the swarm")
        inputs[column.key] = replace(column, categories=with_names(column.categories, categories))
    for column in additions.columns:
        if column_key(column.name) != column_key(schema.target.name):
            inputs.setdefault(column.key, replace(column, is_optional=True))
    target = replace(schema.target, categories=with_names(schema.target.categories, additions.classes))
    return TableSchema(tuple(inputs.values()), target, schema.edition)
