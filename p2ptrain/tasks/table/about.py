"""What the core knows of the task `table` without loading it: its traits, its words, and its defaults."""

from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.manifest import Manifest, Settings
from p2ptrain.protocol.traits import Summaries, Traits
from p2ptrain.protocol.types import clean
from p2ptrain.trainer.file_tasks import FileTask, Names

SUMMARY_BYTES_MAX = 16 * limits.MIB
"""That of the usual network with 10,000 inputs takes 9 MB."""

EXCHANGES_MIN = 100
"""The network has a high learning rate, and few weights to send (measured)."""


def _traits(manifest: Manifest) -> Traits:
    settings = manifest.task_config
    return Traits(
        examples="rows",
        summaries=Summaries.SPARE if settings.get("cluster_min") else Summaries.NONE,
        summary_bytes=SUMMARY_BYTES_MAX,
        exchanges_min=EXCHANGES_MIN,
        steps_in_proportion=bool(settings.get("proportional")) or not settings.get("lr"),
    )


def _summary_reveals(settings: Settings) -> list[str]:
    rows = clean(str(settings.get("cluster_min")))
    return [f"it has your model, the means of clusters of {rows} rows or more, and how rows vary around them"]


def _names(settings: Settings) -> Names:
    from p2ptrain.data.table_schema import TableSchema
    from p2ptrain.trainer import swarm_files

    classes, reference = str(settings.get("classes", "")).splitlines(), str(settings.get("schema"))
    try:
        schema = swarm_files.current().get_json(reference, "the swarm's list of columns", TableSchema)
    except ConfigError:  # a newcomer has only the names
        columns = [*str(settings.get("columns", "")).splitlines(), str(settings.get("target", ""))]
        return Names(classes, numbers=dict.fromkeys(columns))
    return Names(
        classes,
        {one.name: list(one.categories) for one in schema.inputs if one.categories},
        {one.name: (one.mean, one.std) for one in (*schema.columns, schema.target) if not one.categories},
    )


def _shareable(settings: Settings) -> Settings:
    """The digest of an own table has its columns' scales."""
    has_scales = settings.get("data", "own") == "own" and settings.get("digest")
    return settings | {"digest": ""} if has_scales else settings


def _more_needed(before: Settings, after: Settings) -> list[str]:
    return [] if before.get("columns") == after.get("columns") else ["of your columns"]


ABOUT = FileTask(
    traits=_traits,
    model="a model that predicts a column",
    files="tables",
    shared="every row of {}, with the columns that the model uses",
    learnt="It can tell what is usual in your rows.",
    to_hide_more="create a new swarm with `--set ignore=COLUMN,COLUMN`",
    summary="a summary of your table",
    summary_hint="hints at your rows",
    summary_reveals=_summary_reveals,
    names=_names,
    ledgers={"rows": "checksums of your table's rows and cells, and which are held out"},
    cache="tables",
    offers=("swarm add", "swarm add --keep"),
    shareable=_shareable,
    usual_steps=lambda settings: int(settings.get("usual_steps") or 0),
    widened=("schema", "about", "classes", "columns", "optional", "start"),
    read=("target",),
    more_needed=_more_needed,
)
