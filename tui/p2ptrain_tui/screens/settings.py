"""The owner's settings: what each does, where it comes from; enter changes one."""

from functools import partial
from typing import ClassVar

from rich.text import Text
from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.widgets import DataTable

from p2ptrain.control.api import Done, Setting, Settings
from p2ptrain_tui.actions import Order
from p2ptrain_tui.dialogs import Choice, Line
from p2ptrain_tui.dialogs.schedule import Week
from p2ptrain_tui.model import Story
from p2ptrain_tui.screens import Place
from p2ptrain_tui.theme import DIM, GOOD
from p2ptrain_tui.views.computer import all_rules
from p2ptrain_tui.views.text import lines, said
from p2ptrain_tui.widgets import Panel

HOURS = "when.hours"


class Table(DataTable[Text]):
    """Says what enter does."""

    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("enter", "select_cursor", "Change", tooltip="Give this setting another value")
    ]


class SettingsPlace(Place):
    """All settings as a table, below it what they come to now."""

    NAME = "settings"
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("backspace", "default", "Default", tooltip="Take this setting out of the file"),
    ]

    def __init__(self) -> None:
        super().__init__()
        self._settings: dict[str, Setting] = {}

    def body(self) -> ComposeResult:
        """The table and the words."""
        yield Table(cursor_type="row")
        yield Panel(self._help, "this setting", id="help")
        yield Panel(all_rules, "what your rules say now", id="rules")

    def on_mount(self) -> None:
        """Make the columns."""
        table = self.query_one(DataTable)
        for name, width in (("setting", 24), ("value", 24), ("from", 12)):
            table.add_column(Text(name), width=width, key=name)
        table.focus()

    def on_screen_resume(self) -> None:
        """Ask for the settings: somebody may have changed the file."""
        self.post_message(Order(lambda node: node.client.settings(), self._take, lambda *_: None))

    def _written(self, done: Done) -> None:
        self.notify(done.message, markup=False)
        self.on_screen_resume()

    def _take(self, settings: Settings) -> None:
        table = self.query_one(DataTable)
        table.border_title = said(settings.path)
        for one in settings.settings:
            cells = (
                said(one.name),
                said(_bare(one.value), GOOD if one.origin != "default" else ""),
                said(one.origin, DIM),
            )
            if one.name not in self._settings:
                table.add_row(*cells, key=one.name)
            else:
                for column, cell in zip(("setting", "value", "from"), cells, strict=True):
                    table.update_cell(one.name, column, cell)
            self._settings[one.name] = one
        self.again()

    def on_data_table_row_highlighted(self) -> None:
        """Say what the chosen setting does."""
        if self.story is not None:
            self.query_one("#help", Panel).show(self.story)

    def on_data_table_row_selected(self) -> None:
        """Change the chosen setting: the table takes the key itself."""
        self.action_change()

    def action_change(self) -> None:
        """Ask for another value."""
        chosen = self._chosen
        if chosen is None:
            return
        if chosen.name == HOURS:
            self.app.push_screen(Week(chosen.value, partial(self._write, chosen)))
        elif chosen.choices:
            answers = [(value, self._write(chosen, value)) for value in chosen.choices]
            self.app.push_screen(Choice(chosen.name, answers))
        else:
            value = _bare(chosen.value)
            self.app.push_screen(Line(chosen.name, value, partial(self._write, chosen), hint=chosen.help))

    def action_default(self) -> None:
        """Take the setting out of the file."""
        if self._chosen is not None:
            self.post_message(self._write(self._chosen, None))

    def _write(self, setting: Setting, value: str | None) -> Order:
        return Order(lambda node: node.client.set(setting.name, value), self._written)

    @property
    def _chosen(self) -> Setting | None:
        row = self.query_one(DataTable).cursor_row
        return list(self._settings.values())[row] if 0 <= row < len(self._settings) else None

    def _help(self, _: Story, width: int, height: int) -> Text:
        if self._chosen is None:
            return Text("the daemon has not told its settings yet", DIM)
        rows = [said(self._chosen.help)]
        if self._chosen.choices:
            rows.append(said(f"one of: {', '.join(self._chosen.choices)}", DIM))
        return lines(*rows[:height], width=width)


def _bare(value: str) -> str:
    """Leave out the quotes of a word; people write none."""
    return value[1:-1] if value.startswith('"') else value
