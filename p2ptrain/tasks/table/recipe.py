"""How a table's network is trained, by the size of the founder's table. See MEASUREMENTS.md."""

from p2ptrain.data.table_schema import TableSchema
from p2ptrain.protocol.manifest import Settings
from p2ptrain.tasks.table.config import STEPS_MAX, Config

LARGE_ROWS = 2500
"""With fewer rows, a narrow network with dropout and without waves does better."""

WAVES = 8
WAVED_MAX = 64
"""A table with more numbers than this, such as one of pixels, would get far too many weights from waves."""

PENALTY_ROWS, CLASS_PENALTY_ROWS = 40.0, 100.0
DECAY_ROWS, DECAY_MAX = 10.0, 0.03
"""The penalty of a large table and the weight decay of a small one are these, divided by its rows."""

STEPS_MIN = 2000
PASSES = 10


def for_small_table(rows: int) -> Settings:
    return {"weight_decay": min(DECAY_MAX, DECAY_ROWS / rows)}


def for_large_table(rows: int, numbers: int, *, has_classes: bool) -> Settings:
    return {
        "width": 128,
        "dropout": 0.0,
        "batch_size": 128,
        "waves": WAVES if numbers <= WAVED_MAX else 0,
        "penalty": (CLASS_PENALTY_ROWS if has_classes else PENALTY_ROWS) / rows,
        "lr_final": 0.01,
    }


def rate_for_large_table(*, has_classes: bool, has_constants: bool) -> Settings:
    """Return the learning rate, and whether steps are in proportion to the gradient beside other members.

    With plain Adam, the members that lack a class outvote the one that has it, and a column that tells
    members apart is hardly learnt. Otherwise plain Adam does better.
    """
    proportional: Settings = {"proportional": True} if has_classes or has_constants else {}
    return {"lr": 0.005 if has_classes else 0.015} | proportional


def steps_for(rows: int, batch_size: int) -> int:
    """Return each member's steps, as a round number."""
    return min(max(STEPS_MIN, round(PASSES * rows // batch_size, -3)), STEPS_MAX)


def settings_for(cfg: Config, schema: TableSchema, rows: int) -> Settings:
    """Return the settings of a new swarm whose founder has so many rows."""
    is_large = schema.edition > 1 and rows >= LARGE_ROWS
    has_classes = bool(schema.target.categories)
    found = for_small_table(rows)
    if is_large:
        found = for_large_table(rows, len(schema.number_places), has_classes=has_classes)
    if is_large and not cfg.lr and cfg.optimizer == Config.optimizer:
        has_constants = any(one.is_constant for one in schema.inputs)
        found |= rate_for_large_table(has_classes=has_classes, has_constants=has_constants)
    if cfg.weight_decay:
        found["weight_decay"] = cfg.weight_decay
    if schema.edition == 1:  # members that have only the first do not know the setting
        return found
    batch_size = cfg.batch_size if cfg.batch_size != Config.batch_size else found.get("batch_size")
    steps = steps_for(rows, int(batch_size or cfg.batch_size))
    return found | {"edition": schema.edition, "usual_steps": steps}
