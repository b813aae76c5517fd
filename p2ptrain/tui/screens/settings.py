"""The settings screen: view and edit settings, and see the state of the resource rules."""

from functools import partial
from typing import ClassVar

from rich.text import Text
from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.widgets import DataTable

from p2ptrain.control.api import Done, Setting, Settings
from p2ptrain.display.formatting import setting_value
from p2ptrain.display.run_status import Notice
from p2ptrain.tui.connection import DaemonCall, ViewModel
from p2ptrain.tui.dialogs.common import ChoiceDialog, InputDialog
from p2ptrain.tui.dialogs.schedule import ScheduleDialog
from p2ptrain.tui.screens.base import BaseScreen
from p2ptrain.tui.theme import DIM, GOOD
from p2ptrain.tui.views import run
from p2ptrain.tui.views.common import lines, safe_text
from p2ptrain.tui.views.computer import rules
from p2ptrain.tui.widgets import Panel

HOURS = "when.hours"

FIRST = ("name", "limits.duty", "limits.in_use.duty", HOURS, "limits.upload", "limits.budget")
"""The settings that people change most."""


class SettingsTable(DataTable[Text]):
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("enter", "select_cursor", "Change", tooltip="Change this setting")
    ]


class SettingsScreen(BaseScreen):
    NAME = "settings"
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("backspace", "default", "Default", tooltip="Restore this setting's default"),
    ]

    def __init__(self) -> None:
        super().__init__()
        self._settings: dict[str, Setting] = {}

    def body(self) -> ComposeResult:
        yield SettingsTable(cursor_type="row")
        yield Panel(self._help, "this setting", id="help")
        yield Panel(partial(rules, with_unknown=True), "your rules", id="rules")

    def on_mount(self) -> None:
        table = self.query_one(DataTable)
        for name, width in (("setting", 24), ("value", 24), ("from", 12)):
            table.add_column(Text(name), width=width, key=name)
        table.focus()

    def on_screen_resume(self) -> None:
        """Reload the settings, since the file may have changed."""
        self.post_message(
            DaemonCall(lambda node: node.client.settings(), self._show_settings, lambda *_: None)
        )

    def _written(self, done: Done) -> None:
        self.notify(done.message, markup=False)
        self.on_screen_resume()

    def _show_settings(self, settings: Settings) -> None:
        table = self.query_one(DataTable)
        table.border_title = safe_text(settings.path)
        by_name = {one.name: one for one in settings.settings}
        first = [by_name.pop(name) for name in FIRST if name in by_name]
        for setting in (*first, *by_name.values()):
            cells = (
                safe_text(setting.name, "bold" if setting.name in FIRST else DIM),
                safe_text(setting_value(setting), GOOD if setting.origin != "default" else ""),
                safe_text(setting.origin, DIM),
            )
            if setting.name not in self._settings:
                table.add_row(*cells, key=setting.name)
            else:
                for column, cell in zip(("setting", "value", "from"), cells, strict=True):
                    table.update_cell(setting.name, column, cell)
            self._settings[setting.name] = setting
        self.redraw()

    def on_data_table_row_highlighted(self) -> None:
        if self.model is not None:
            self.query_one("#help", Panel).show(self.model)

    def on_data_table_row_selected(self) -> None:
        selected = self._selected_setting
        if selected is None:
            return
        if selected.name == HOURS:
            self.app.push_screen(ScheduleDialog(selected.value, partial(self._write, selected)))
        elif selected.choices:
            options = [(value, self._write(selected, value)) for value in selected.choices]
            self.app.push_screen(ChoiceDialog(selected.name, options))
        else:
            value = setting_value(selected)
            self.app.push_screen(
                InputDialog(selected.name, value, partial(self._write, selected), hint=selected.help)
            )

    def action_default(self) -> None:
        if self._selected_setting is not None:
            self.post_message(self._write(self._selected_setting, None))

    def _write(self, setting: Setting, value: str | None) -> DaemonCall:
        return DaemonCall(lambda node: node.client.set(setting.name, value), self._written)

    @property
    def _selected_setting(self) -> Setting | None:
        row = self.query_one(DataTable).cursor_row
        return list(self._settings.values())[row] if 0 <= row < len(self._settings) else None

    def _help(self, _: ViewModel, width: int, height: int) -> Text:
        if self._selected_setting is None:
            return Text("waiting for the daemon's settings", DIM)
        rows = run.wrapped(Notice(self._selected_setting.help), "", width)
        if self._selected_setting.choices:
            rows.append(safe_text(f"one of: {', '.join(self._selected_setting.choices)}", DIM))
        return lines(*rows[:height], width=width)
