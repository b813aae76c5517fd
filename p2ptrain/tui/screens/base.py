"""Base classes for the screens."""

from typing import ClassVar

from rich.text import Text
from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.containers import Container
from textual.screen import Screen
from textual.widgets import Input

from p2ptrain.display import run_status
from p2ptrain.tui.connection import ViewModel
from p2ptrain.tui.views import run
from p2ptrain.tui.views.computer import greeting, headline, notice
from p2ptrain.tui.views.training import goal
from p2ptrain.tui.widgets import KeyBar, Panel, TabBar

OTHER_ROWS = 14
"""Warnings may take all rows but these."""


class BaseScreen(Screen[None]):
    """A screen with the account of the run and tabs at the top, keys at the bottom, and `body` in between."""

    NAME: ClassVar[str]
    AUTO_FOCUS = ""
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("z", "enlarge", "Enlarge", show=False, tooltip="Maximise or restore a panel"),
        Binding("escape", "back", "Back", show=False),
    ]

    def __init__(self) -> None:
        super().__init__()
        self.model: ViewModel | None = None

    def compose(self) -> ComposeResult:
        yield Panel(lambda model, width, _: headline(model, width), id="headline")
        yield Panel(run.work, rows_max=3, id="counts")
        yield Panel(goal, rows_max=3, id="goal")
        yield Panel(lambda model, width, _: notice(model, width), rows_max=1, id="notice")
        yield Panel(self._greeting, rows_max=1, id="greeting")
        yield TabBar(self.NAME)
        with Container(id="body"):
            yield from self.body()
        yield KeyBar()

    def body(self) -> ComposeResult:
        raise NotImplementedError

    def show(self, model: ViewModel) -> None:
        if model is not self.model:
            self.call_after_refresh(self.refresh_bindings)  # some keys are only the founder's
        self.model = model
        status = model.status
        self.query_one("#counts").display = status.account is not None
        self.query_one("#notice").display = bool(run_status.situation(status, model.time).text)
        self.query_one("#greeting").display = bool(
            model.away or status.role.advice or run_status.warnings(status)
        )
        for panel in self.query(Panel):
            panel.show(model)

    def _greeting(self, model: ViewModel, width: int, height: int) -> Text:
        return greeting(model, width, max(3, self.app.size.height - OTHER_ROWS))

    def redraw(self) -> None:
        if self.model is not None:
            self.show(self.model)

    def action_enlarge(self) -> None:
        """Maximise the focused panel, or the first if none has the focus; or restore it."""
        if self.maximized is not None:
            self.minimize()
            return
        parts = self.query_one("#body").query("Panel, DataTable, Tree, RichLog")
        self.maximize(self.focused or parts.first(), container=False)

    async def action_back(self) -> None:
        if self.maximized is not None:
            self.minimize()
        elif isinstance(self.focused, Panel):  # a table needs the focus for its keys
            self.set_focus(None)


class FilteredScreen(BaseScreen):
    """A screen whose rows can be filtered by search terms."""

    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("slash", "filter", "Filter", key_display="/", tooltip="Show only rows with these words")
    ]

    def __init__(self) -> None:
        super().__init__()
        self.search = ""

    def action_filter(self) -> None:
        if not self.query(Input):
            self.query_one("#body").mount(Input(self.search, placeholder="filter", id="filter", compact=True))
        self.query_one(Input).focus()

    def on_input_changed(self, event: Input.Changed) -> None:
        self.search = event.value
        self.redraw()

    async def on_input_submitted(self) -> None:
        await self._close()

    async def action_back(self) -> None:
        if self.search or self.query(Input):
            self.search = ""
            await self._close()
            self.redraw()
        else:
            await super().action_back()

    async def _close(self) -> None:
        await self.query(Input).remove()
        self.query_one("#body").query("DataTable, RichLog").first().focus()
