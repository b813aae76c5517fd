"""A split's examples, from the member's own table or from the shards of a shared one."""

from functools import partial
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor
from torch.utils.data import Dataset, TensorDataset

from p2ptrain.data.batches import datasets
from p2ptrain.data.shards import dealing as shared_data
from p2ptrain.data.shards import tensors
from p2ptrain.data.sources import dividing, splits
from p2ptrain.data.sources.dividing import Division
from p2ptrain.data.sources.groups import Groups
from p2ptrain.data.sources.reading_report import ReadingReport, notify
from p2ptrain.data.table_schema import TableSchema
from p2ptrain.protocol.manifest import SHARED, Settings
from p2ptrain.protocol.types import plural
from p2ptrain.tasks.table import fit, reading, splitting, units
from p2ptrain.tasks.table.cache import ParsedCache, cache_key
from p2ptrain.tasks.table.config import Config, schema_of
from p2ptrain.tasks.table.inputs import encode_rows
from p2ptrain.tasks.table.own_table import Rows, read_own_table, table_files
from p2ptrain.trainer import activity

VALIDATION_MAX = 4096
SHARED_TEST_BYTES_MAX = 10**7


def share(rows: Rows, division: Division) -> Settings:
    """Store the values that the model sees. Other columns, such as names, stay with the founder."""
    chosen, rows = {split: _numbers(rows, split).tolist() for split in splits.SPLITS}, rows[:, :-1]
    chosen["test"] = chosen["test"][:: 1 + len(chosen["test"]) * rows[0].nbytes // SHARED_TEST_BYTES_MAX]
    index = tensors.build_index(
        chosen, rows[0].nbytes, lambda at: (tensors.rows_to_bytes(rows[list(at)]), len(at))
    )
    groups = division.groups.numbers[chosen["test"]] if division.groups else ()
    return shared_data.settings_of(tensors.with_caveats(index, division.caveats, groups))


def data(cfg: Config, split: str) -> Dataset[Any]:
    if cfg.data == SHARED:
        shared: Any = datasets.dataset(cfg, split, partial(_open_shard, cfg, schema_of(cfg)))
        shared.is_by_time = cfg.has_time
        return shared  # type: ignore[no-any-return]
    schema = schema_of(cfg)
    if split == "all":
        rows, groups = _parsed(cfg)
        ledger = cfg.ledger("rows")
        caveats = dividing.trained_among(splitting.lasting_keys(cfg, schema, rows, ledger), ledger)
        is_by_time = False
    else:
        rows, (_, groups, caveats, is_by_time) = _divided(cfg)
    examples: Any = examples_in(cfg, schema, rows, split)
    examples.caveats, examples.is_by_time = caveats, is_by_time
    if groups and split in ("test", "all"):
        examples.groups = torch.from_numpy(groups.numbers[_numbers(rows, split)])
    return examples  # type: ignore[no-any-return]


def examples_in(cfg: Config, schema: TableSchema, rows: Rows, split: str) -> TensorDataset:
    chosen = rows.T[:-1].take(_numbers(rows, split), 1)
    return _examples(cfg, schema, torch.from_numpy(chosen).T)


def own_rows(cfg: Config) -> Tensor:
    """Return this member's `OwnTable.rows`, each in the split that counts."""
    return torch.from_numpy(_divided(cfg)[0])


def _divided(cfg: Config) -> tuple[Rows, Division]:
    rows, groups = _parsed(cfg)
    given = list(table_files(cfg, ReadingReport()).values())
    division = splitting.divide(cfg, schema_of(cfg), rows, groups, given, cfg.ledger("rows"))
    if count := np.count_nonzero(division.splits == splits.LEFT_OUT):
        notify(f"left out {plural(int(count), 'row')}: {splits.DOUBTFUL}")
    return rows, division


def _parsed(cfg: Config) -> tuple[Rows, Groups | None]:
    """Return `OwnTable.rows` and their groups, from the cache if the files have not changed."""
    cache = ParsedCache(*table_files(cfg, ReadingReport()))
    if (rows := cache.load(cache_key(cfg))) is not None:
        return rows, cache.groups
    fit.check(cfg, (own := read_own_table(cfg)).columns)
    rows = own.rows(schema := schema_of(cfg), keeps_outliers=cfg.outliers)
    own.account.show()
    lacking = fit.additions(own.columns, schema, own.ignored(cfg))
    differences = units.differences(cfg, own.columns, (schema.target, *schema.columns))
    problems = units.warning(differences), fit.warning(lacking)
    warning = activity.warnings["table"] = "; ".join(filter(None, problems))
    if warning:  # it is not cached, so that each start warns again
        notify(warning)
    else:
        cache.save(cache_key(cfg), rows, own.groups(cfg))
    reading.release(own.columns)
    return rows, own.groups(cfg)


def _numbers(rows: Rows, split: str) -> npt.NDArray[np.int64]:
    """Return the numbers of a split's rows, or of `all`."""
    if split == "all":
        return np.arange(len(rows))
    numbers = np.flatnonzero(rows[:, -1] == splits.SPLITS.index(split))
    return numbers[:: 1 + len(numbers) // VALIDATION_MAX] if split == "validation" else numbers


def _open_shard(cfg: Config, schema: TableSchema, content: bytes, count: int) -> shared_data.Rows:
    examples = _examples(cfg, schema, tensors.rows_from_bytes(content, count, len(schema.inputs) + 1))
    return lambda row, _epoch: examples[row]


def _examples(cfg: Config, schema: TableSchema, rows: Tensor) -> TensorDataset:
    return TensorDataset(
        encode_rows(schema, rows[:, :-1]), rows[:, -1].long() if cfg.classes else rows[:, -1].clone()
    )
