"""What the commands do for a table: a member's own model, the newest rows, and further columns."""

from collections.abc import Collection
from dataclasses import replace
from typing import TYPE_CHECKING

from p2ptrain.data.additions import Additions
from p2ptrain.data.sources.reading_report import listed, notify
from p2ptrain.protocol.manifest import Settings
from p2ptrain.tasks.table import fit, newest, own_model
from p2ptrain.tasks.table.config import Config, schema_of
from p2ptrain.tasks.table.describing import named_columns, schema_settings, widened_schema
from p2ptrain.tasks.table.own_table import read_own_table
from p2ptrain.trainer.commands import Commands, Training

if TYPE_CHECKING:
    from p2ptrain.trainer.result import TrainedModel


class TableCommands(Commands):
    instead_of_common = staticmethod(own_model.instead_of_common)

    def learning_held_out(self, model: TrainedModel, *, is_alone: bool, has_ended: bool) -> Training | None:
        """Friends keep their one model, unless it is stale."""
        if not model.cfg.has_time or model.setup.columns:
            return None
        return newest.learn if is_alone else newest.learn_after_drift if has_ended else None

    def additions(self, cfg: Config, kept: Collection[str] = ()) -> Additions:
        """Columns that identify people are left out, unless this member has named them as `kept`."""
        table = read_own_table(cfg)
        keys = named_columns(replace(cfg, keep=",".join(kept)), "keep", table)
        found = fit.additions(table.columns, schema_of(cfg), table.ignored(cfg), keys)
        if names := listed(fit.withheld(table.columns, schema_of(cfg), table.ignored(cfg), keys), 30):
            notify(f"left out, as other members would get what identifies people: {names}; see --keep")
        return found

    def widened(self, cfg: Config, added: Additions) -> Settings:
        return schema_settings(widened_schema(schema_of(cfg), added))
