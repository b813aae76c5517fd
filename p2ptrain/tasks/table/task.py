"""Your own table: a small model predicts one column of it from the others."""

from collections.abc import Collection
from dataclasses import replace

from p2ptrain.data.additions import Additions
from p2ptrain.data.sources import hub_files
from p2ptrain.data.sources.cells import column_key
from p2ptrain.data.sources.reading_report import ReadingReport, listed, notify
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.manifest import SHARED, Settings
from p2ptrain.tasks.table import fit, reading, splitting, units
from p2ptrain.tasks.table.alone import alone
from p2ptrain.tasks.table.answering import predict, sample
from p2ptrain.tasks.table.cache import ParsedCache
from p2ptrain.tasks.table.config import CLUSTER_MIN, Config, schema_of
from p2ptrain.tasks.table.describing import infer_schema, named_columns, schema_settings, widened_schema
from p2ptrain.tasks.table.examples import cache_key, data, share
from p2ptrain.tasks.table.export import export
from p2ptrain.tasks.table.model import features, model, prepare, training_loss
from p2ptrain.tasks.table.overview import show
from p2ptrain.tasks.table.own_table import read_own_table, table_files
from p2ptrain.tasks.table.recipe import settings_for
from p2ptrain.tasks.table.summary import TableHead
from p2ptrain.trainer.device import keep_freed_memory
from p2ptrain.trainer.task import Task


def inspect(cfg: Config) -> Settings:
    """Read the founder's table, and return the settings that every member gets."""
    keep_freed_memory()  # each column needs the same temporary arrays
    cache = ParsedCache(*(files := table_files(cfg, ReadingReport())))
    own, target_key = read_own_table(cfg), column_key(str(cfg.target))
    if (
        cfg.groups not in ("", "auto")
        and not cfg.has_no_groups
        and len(named_columns(cfg, "groups", own)) > 1
    ):
        raise ConfigError("`groups` names several columns", "name the one that has the largest groups")
    if cfg.has_time and not own.timing:
        raise ConfigError(f"the table has no column of dates or numbers `{cfg.time}`", "correct `time`")
    schema, left_out = infer_schema(cfg, own)
    table, rows = own.columns, own.rows(schema, keeps_outliers=cfg.outliers)
    singly = rows[:, -1].clone()
    timed = replace(cfg, time=own.timing.name) if own.timing else cfg
    division = splitting.divide(timed, schema, rows, own.groups(cfg), list(files.values()), None)
    show(schema, left_out, rows, own.account, division, str(timed.time))
    names = [one.name for one in schema.columns]
    scales = units.digest(schema) if cfg.data == "own" else ""
    shared = share(rows) if cfg.data == SHARED else {}
    shared |= hub_files.settings_of(cfg.source) if cfg.source else {}
    settings = (
        shared
        | cfg.pinned_groups("auto", are_held=division.groups is not None)
        | ({"time": timed.time if division.is_by_time else ""} if own.timing else {})
        | ({"cluster_min": CLUSTER_MIN} if cfg.data == "own" and cfg.cluster_min is None else {})
        | schema_settings(schema)
        | settings_for(cfg, schema, len(rows))
        | {"digest": fit.digest(table, names, target_key) if cfg.data == "same" else scales}
    )
    if cfg.data != SHARED:
        rows[:, -1] = singly
        cache.save(cache_key(replace(cfg, **settings)), rows, own.groups(cfg))  # type: ignore[arg-type]
    reading.release(table)
    return settings


def additions(cfg: Config, kept: Collection[str] = ()) -> Additions:
    """Return the classes, categories and columns of this member's table that the model lacks.

    Columns that identify people are left out, unless this member has named them as `kept`.
    """
    table = read_own_table(cfg)
    keys = named_columns(replace(cfg, keep=",".join(kept)), "keep", table)
    found = fit.additions(table.columns, schema_of(cfg), table.ignored(cfg), keys)
    if names := listed(fit.withheld(table.columns, schema_of(cfg), table.ignored(cfg), keys), 30):
        notify(f"left out, as other members would get what identifies people: {names}; see --keep")
    return found


def widened(cfg: Config, added: Additions) -> Settings:
    """Return the settings that change if the model gets these."""
    return schema_settings(widened_schema(schema_of(cfg), added))


def compare(cfg: Config) -> list[str]:
    """Raise ConfigError if this member's table does not fit the swarm, and name unused columns.

    Return what its owner must agree to: the columns that seem to be in another unit.
    """
    if cfg.data == SHARED:
        return []
    fit.check(cfg, (own := read_own_table(cfg)).columns)
    own.account.show()
    if cfg.data != "own":
        return []
    known = [*own.ignored(cfg), *map(column_key, [str(cfg.target), *cfg.columns.split("\n")])]
    if unused := listed(one.name for one in fit.new_columns(own.columns, known)):
        notify(f"the model does not see the columns {unused}; after joining, `p2ptrain swarm add` helps")
    if own.grouping and (groups := own.grouping.of_rows(slice(None), cfg)).are_enough:
        notify(f"your table has {groups.total:,} {groups.plural}, each trained on or held out whole")
    return units.differences(cfg, own.columns, units.in_digest(cfg))


task = Task(
    "table",
    version="1",
    model=model,
    data=data,
    loss=training_loss,
    prepare=prepare,
    config=Config,
    sample=sample,
    features=features,
    validation=lambda cfg: data(cfg, "validation"),
    inspect=inspect,
    compare=compare,
    export=export,
    predict=predict,
    alone=alone,
    head=lambda cfg: TableHead(cfg) if cfg.cluster_min and cfg.data == "own" else None,
)
