"""Derives a new swarm's settings from the founder's table. It does not import torch, which takes seconds."""

from dataclasses import replace

from p2ptrain.data.sources import hub_files
from p2ptrain.data.sources.cells import column_key
from p2ptrain.data.sources.reading_report import ReadingReport
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.manifest import SHARED, Settings
from p2ptrain.system.allocator import keep_freed_memory
from p2ptrain.tasks.table import fit, reading, splitting, units
from p2ptrain.tasks.table.cache import ParsedCache, cache_key
from p2ptrain.tasks.table.config import CLUSTER_MIN, Config
from p2ptrain.tasks.table.describing import infer_schema, named_columns, schema_settings
from p2ptrain.tasks.table.overview import show
from p2ptrain.tasks.table.own_table import read_own_table, table_files
from p2ptrain.tasks.table.recipe import settings_for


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
    singly = rows[:, -1].copy()
    timed = replace(cfg, time=own.timing.name) if own.timing else cfg
    division = splitting.divide(timed, schema, rows, own.groups(cfg), list(files.values()), None)
    show(schema, left_out, rows, own.account, division, str(timed.time))
    names = [one.name for one in schema.columns]
    scales = units.digest(schema) if cfg.data == "own" else ""
    shared: Settings = {}
    if cfg.data == SHARED:
        from p2ptrain.tasks.table.examples import share  # it needs torch, as the plan of such a run does

        shared = share(rows, division)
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
