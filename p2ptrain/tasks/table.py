"""Your own table: a small model predicts one column of a CSV file from the others."""

import hashlib
import re
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor, nn
from torch.utils.data import Dataset, TensorDataset

from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.limits import GIB
from p2ptrain.protocol.manifest import SHARED, Settings
from p2ptrain.protocol.types import clean
from p2ptrain.tasks import own_files, shared_data
from p2ptrain.tasks.own_files import OwnFilesConfig, csv_file, listed, notify
from p2ptrain.tasks.own_files import table as sheet
from p2ptrain.tasks.own_files.cells import decimal_mark, normalise_cell
from p2ptrain.tasks.own_files.parsed import ParsedCache
from p2ptrain.tasks.own_files.table import CLIP, ColumnSpec, ParsedColumn, TableSchema, column_key
from p2ptrain.tasks.shared_data import hub_files, tensors
from p2ptrain.trainer import losses, result, swarm_files
from p2ptrain.trainer.data import folders
from p2ptrain.trainer.device import keep_freed_memory
from p2ptrain.trainer.shards.stream import Rows
from p2ptrain.trainer.task import Task

ROWS_MIN, VALIDATION_MAX, INPUT_BYTES_MAX = 20, 4096, 4 * GIB
SHARED_TEST_BYTES_MAX = 10**7
DECAY_ROWS = 10.0
"""Weight decay is this divided by the row count, as small tables overfit (measured on UCI Adult subsets)."""

PREDICT = f'''"""Predicts with pandas and torch alone: python predict.py table.csv"""

import json
import sys
import unicodedata
from pathlib import Path

import pandas as pd
import torch
from safetensors.torch import load_file

HERE = Path(__file__).parent


def plain(text):
    return " ".join(unicodedata.normalize("NFKC", str(text)).casefold().split())


def predict(table):
    table = table.rename(columns=plain)
    schema = json.loads((HERE / "columns.json").read_text(encoding="utf-8"))
    inputs = []
    for column in schema["inputs"]:
        values = table[plain(column["name"])]
        if column["kind"] == "category":
            values = values.map(plain)
            inputs += [values == plain(name) for name in column["categories"]]
            continue
        if column["kind"] == "date":
            values = (pd.to_datetime(values) - pd.Timestamp(0)).dt.days
        values = (pd.to_numeric(values.replace(r"^\\s*[?-]?\\s*$", None, regex=True)) - column.get("mean", 0))
        inputs += [(values / column.get("std", 1)).fillna(0).clip(-{CLIP}, {CLIP}), values.isna()]
    x = torch.tensor(pd.concat(inputs, axis=1).to_numpy("float32"))
    weights = load_file(HERE / "model.safetensors")
    for layer in (0, 3, 6):
        x = x.relu() if layer else x
        x = x @ weights[f"{{layer}}.weight"].T + weights[f"{{layer}}.bias"]
    target = schema["target"]
    if target["kind"] == "category":
        return [target["categories"][at] for at in x.argmax(1)]
    return (x[:, 0].double() * target.get("std", 1) + target.get("mean", 0)).tolist()


if __name__ == "__main__":
    print(*predict(pd.read_csv(sys.argv[1])), sep="\\n")
'''


@dataclass(frozen=True, kw_only=True)
class Config(OwnFilesConfig):
    """Settings of the table and the model.

    target: the column to predict.
    predict: `classes` or `number`; `auto` chooses classes for text or for at most 10 distinct integers.
    ignore: columns to leave out, separated by commas.
    width: width of the two hidden layers.
    dropout: dropout rate after each hidden layer.
    columns, classes: one name per line; taken from the founder's table.
    """

    target: str | int = ""
    predict: str = "auto"
    ignore: str = ""
    width: int = 64
    dropout: float = 0.2
    columns: str = ""
    classes: str = ""
    optimizer: str = "adam"
    batch_size: int = 64

    def __post_init__(self) -> None:
        super().__post_init__()
        own_files.check_choice("predict", self.predict, ("auto", "classes", "number"))
        own_files.check_range("width", self.width, 1, 8192)
        own_files.check_range("dropout", self.dropout, 0, 0.9)


def _own_file(cfg: Config) -> Path:
    return csv_file.find(hub_files.download_table(cfg.source) if cfg.source else folders.user_data())


def _own_table(cfg: Config) -> dict[str, ParsedColumn]:
    file, target = _own_file(cfg), str(cfg.target)
    columns, separator = csv_file.read(file, target)
    if (rows := len(columns[column_key(target)].cells)) < ROWS_MIN:
        raise ConfigError(
            f"{file} has {rows} rows, but training needs at least {ROWS_MIN}", "use a longer table"
        )
    first = {name: sheet.first_distinct(one.cells) for name, one in columns.items()}
    texts = (normalise_cell(text) for some in first.values() for text in some)
    decimal = decimal_mark(texts) or ("." if separator == "," else "")
    return {name: ParsedColumn(one, decimal, first[name]) for name, one in columns.items()}


def inspect(cfg: Config) -> Settings:
    keep_freed_memory()  # each column needs the same temporary arrays
    cache = ParsedCache(_own_file(cfg))
    table, target_key = _own_table(cfg), column_key(str(cfg.target))
    ignored = {column_key(name) for name in cfg.ignore.split(",")} - {""}
    if unknown := listed(sorted(ignored - table.keys())):
        raise ConfigError(f"the table has no column {unknown}", "correct `ignore`")
    target = table[target_key].describe(predict=cfg.predict)
    if isinstance(target, str):
        raise ConfigError(
            f"the column `{cfg.target}` cannot be predicted: it holds {target}", "choose another"
        )
    found = {
        one.name: "ignored" if at in ignored else one.describe()
        for at, one in table.items()
        if at != target_key
    }
    schema = TableSchema(tuple(one for one in found.values() if isinstance(one, ColumnSpec)), target)
    left_out = [f"{name} ({why})" for name, why in found.items() if isinstance(why, str)]
    if not schema.inputs:
        raise ConfigError(
            f"no column is left to predict from: {listed(left_out)}", "add numbers or categories"
        )
    rows = _rows(table, schema)
    about = f"predicts `{target.name}` ({listed(target.categories) or 'a number'})"
    notify(f"{len(rows):,} rows: {about}")
    for kind, title in (("number", "numbers"), ("date", "dates"), ("category", "categories")):
        if names := [one.name for one in schema.inputs if one.kind == kind]:
            notify(f"  {title + ':':<12}{listed(names, 30)}")
    if left_out:
        notify(f"  left out:   {listed(left_out, 30)}")
    names = [one.name for one in schema.inputs]
    shared = _share(rows) if cfg.data == SHARED else {}
    shared |= hub_files.settings_of(cfg.source) if cfg.source else {}
    settings = shared | {
        "schema": swarm_files.current().put_json(schema),
        "about": f"{about} from {listed(names)}",
        "columns": own_files.joined(names, "columns"),
        "classes": own_files.joined(target.categories, "classes"),
        "weight_decay": cfg.weight_decay or min(0.03, DECAY_ROWS / len(rows)),
        "digest": _digest(table, names, target_key) if cfg.data == "same" else "",
    }
    if cfg.data != SHARED:
        cache.save(_cache_key(replace(cfg, **settings)), rows)  # type: ignore[arg-type]
    csv_file.release(table)
    return settings


def _cache_key(cfg: Config) -> str:
    """The schema's hash stands for the columns, their encodings and the labels."""
    return f"{cfg.schema} {cfg.target} {cfg.digest if cfg.data == 'same' else ''}"


def _share(rows: Tensor) -> Settings:
    """Store the values that the model sees. Other columns, such as names, stay with the founder."""
    splits = {split: _numbers(len(rows), split).tolist() for split in ("train", "validation", "test")}
    splits["test"] = splits["test"][:: 1 + len(splits["test"]) * rows[0].nbytes // SHARED_TEST_BYTES_MAX]
    index = tensors.build_index(
        splits, rows[0].nbytes, lambda at: (tensors.rows_to_bytes(rows[list(at)]), len(at))
    )
    return shared_data.settings_of(index)


def compare(cfg: Config) -> None:
    if cfg.data != SHARED:
        _compare(cfg, _own_table(cfg))


def _compare(cfg: Config, table: dict[str, ParsedColumn]) -> None:
    target_key, names = column_key(str(cfg.target)), cfg.columns.split("\n")
    if lacking := listed(name for name in names if column_key(name) not in table):
        raise ConfigError(f"the columns differ: this table lacks {lacking}", "add or rename them")
    if cfg.classes and (
        extra := listed(sorted(table[target_key].labels() - set(cfg.classes.casefold().split("\n"))))
    ):
        raise ConfigError(
            f"the labels differ: only here: {extra}; the swarm has {listed(cfg.classes.splitlines())}",
            f"rename them in the column `{table[target_key].name}`, or delete those rows",
        )
    if cfg.data == "same":
        own_files.check_same(cfg, _digest(table, names, target_key))


def _digest(table: dict[str, ParsedColumn], names: list[str], target_key: str) -> str:
    """Hash the parsed values, so that the digest does not depend on how the table was saved."""
    digest = hashlib.sha256()
    for values in (table[name] for name in (*map(column_key, names), target_key)):
        found = values.describe()
        kind = found.kind if isinstance(found, ColumnSpec) else "category"
        labels = tuple(sorted(values.labels())) if kind == "category" else ()
        numbers = values.read(ColumnSpec("", kind, categories=labels), quietly=True)
        digest.update(repr(labels).encode() + np.nan_to_num(numbers, nan=np.inf).tobytes())
    return digest.hexdigest()[:32]


def _schema(cfg: Config) -> TableSchema:
    return swarm_files.current().get_json(cfg.schema, "the swarm's list of columns", TableSchema)


def _rows(table: dict[str, ParsedColumn], schema: TableSchema, *, quietly: bool = False) -> Tensor:
    """Return the rows that have a target: float32 of shape (rows, columns), with the target last."""
    columns = (*schema.inputs, schema.target)
    rows = torch.empty(len(columns), len(table[column_key(schema.target.name)])).T
    for at, one in enumerate(columns):
        rows[:, at] = torch.from_numpy(table[column_key(one.name)].read(one, quietly=quietly))
    if 4 * len(rows) * sum(one.width for one in schema.inputs) > INPUT_BYTES_MAX:
        raise ConfigError("the table would take over 4 GiB of memory", csv_file.SUBSET_HINT)
    lacks = rows[:, -1].isnan()
    if lacks.any() and not quietly:
        notify(f"left out {int(lacks.sum()):,} rows without `{schema.target.name}`")
    return rows[~lacks] if lacks.any() else rows


def data(cfg: Config, split: str) -> Dataset[Any]:
    if cfg.data == SHARED:
        return shared_data.dataset(cfg, split, partial(_open_shard, cfg, _schema(cfg)))
    columns = _own_rows(cfg).T.numpy()
    chosen = columns.take(_numbers(columns.shape[1], split), 1)
    return _examples(cfg, _schema(cfg), torch.from_numpy(chosen).T)


def _own_rows(cfg: Config) -> Tensor:
    cache = ParsedCache(_own_file(cfg))
    if (rows := cache.load(_cache_key(cfg))) is None:
        _compare(cfg, table := _own_table(cfg))
        rows = _rows(table, _schema(cfg), quietly=swarm_files.ask_daemon is None)
        cache.save(_cache_key(cfg), rows)
        csv_file.release(table)
    return rows


def _numbers(count: int, split: str) -> npt.NDArray[np.int64]:
    """Return the numbers of a split's rows."""
    numbers = own_files.numbers_of(split, count)
    return numbers[:: 1 + len(numbers) // VALIDATION_MAX] if split == "validation" else numbers


def _open_shard(cfg: Config, schema: TableSchema, content: bytes, count: int) -> Rows:
    examples = _examples(cfg, schema, tensors.rows_from_bytes(content, count, len(schema.inputs) + 1))
    return lambda row, _epoch: examples[row]


def _examples(cfg: Config, schema: TableSchema, rows: Tensor) -> TensorDataset:
    return TensorDataset(
        sheet.encode_rows(schema, rows[:, :-1]), rows[:, -1].long() if cfg.classes else rows[:, -1].clone()
    )


def features(cfg: Config) -> list[int]:
    return [column.width for column in _schema(cfg).inputs]


def model(cfg: Config) -> nn.Module:
    layers: list[nn.Module] = []
    for before in (sum(features(cfg)), cfg.width):
        layers += [nn.Linear(before, cfg.width), nn.ReLU(), nn.Dropout(cfg.dropout)]
    return nn.Sequential(*layers, nn.Linear(cfg.width, len(_schema(cfg).target.categories) or 1))


def prepare(cfg: Config, batch: tuple[Tensor, Tensor], training: bool) -> tuple[Tensor, Tensor]:
    inputs, targets = batch
    if training and cfg.label_smoothing and cfg.classes:
        targets = losses.smoothed(targets, len(cfg.classes.split("\n")), cfg.label_smoothing)
    return inputs, targets


def loss(net: nn.Module, batch: tuple[Tensor, Tensor]) -> tuple[Tensor, dict[str, Tensor]]:
    """Return each example's cross-entropy, or its squared error relative to the target's variance."""
    inputs, targets = batch
    if targets.is_floating_point() and targets.ndim == 1:
        return (net(inputs)[:, 0].float() - targets) ** 2, {}
    return losses.classification(net, batch)


def sample(net: nn.Module, cfg: Config, prompt: str) -> str:
    """Predict a row such as `age=31, plan=basic`. Omitted columns count as empty."""
    schema = _schema(cfg)
    pairs = [pair.partition("=") for pair in re.split(r"[,;](?=[^,;=]*=)", prompt)]
    given = {column_key(name): value for name, _, value in pairs}
    if not given.keys() <= {column_key(one.name) for one in schema.inputs}:
        names = listed((one.name for one in schema.inputs), 30)
        raise ConfigError("a row is written as `name=value, name=value`", f"the columns are: {names}")
    row = []
    for column in schema.inputs:
        cell = csv_file.RawColumn.of(column.name, clean(given.get(column_key(column.name), ""), 1000))
        row.append(ParsedColumn(cell, ".").read(column)[0])
    scores, target = (
        net(sheet.encode_rows(schema, next(net.parameters()).new_tensor([row])))[0],
        schema.target,
    )
    if not target.categories:
        return f"{target.name} = {float(scores[0]) * target.std + target.mean:.6g}"
    best = zip(*scores.softmax(0).topk(min(3, len(scores))), strict=True)
    return "\n".join(f"{target.name} = {target.categories[at]}: {100 * share:.0f} %" for share, at in best)


def export(net: nn.Module, cfg: Config, form: str, folder: Path) -> str:
    result.check_form(form)
    result.write_weights(net.state_dict(), folder)
    result.write_json(_schema(cfg), folder / "columns.json")
    (folder / "predict.py").write_text(PREDICT, encoding="utf-8")
    return "`predict(frame)` in `predict.py` takes a pandas DataFrame; `columns.json` describes the encoding."


task = Task(
    "table",
    version="1",
    model=model,
    data=data,
    loss=loss,
    prepare=prepare,
    config=Config,
    sample=sample,
    features=features,
    validation=lambda cfg: data(cfg, "validation"),
    inspect=inspect,
    compare=compare,
    export=export,
)
