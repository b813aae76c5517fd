"""Your own table: a small model predicts one column of it from the others."""

from p2ptrain.data.sources.cells import column_key
from p2ptrain.data.sources.reading_report import listed, notify
from p2ptrain.protocol.manifest import SHARED
from p2ptrain.tasks.table import fit, units
from p2ptrain.tasks.table.alone import alone
from p2ptrain.tasks.table.answering import predict, sample
from p2ptrain.tasks.table.commands import TableCommands
from p2ptrain.tasks.table.config import Config
from p2ptrain.tasks.table.examples import data
from p2ptrain.tasks.table.export import export
from p2ptrain.tasks.table.inspecting import inspect
from p2ptrain.tasks.table.model import features, model, prepare, training_loss
from p2ptrain.tasks.table.own_table import read_own_table
from p2ptrain.tasks.table.summary import TableHead
from p2ptrain.trainer.task import Task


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
    commands=TableCommands(),
    head=lambda cfg: TableHead(cfg) if cfg.cluster_min and cfg.data == "own" else None,
)
