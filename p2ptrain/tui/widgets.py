"""Shared widgets: the tab and key bars, panels, and the peer table."""

from collections.abc import Callable
from typing import Any, ClassVar, NamedTuple

from rich.text import Text
from textual import events
from textual.binding import Binding, BindingType
from textual.coordinate import Coordinate
from textual.geometry import Size
from textual.screen import Screen
from textual.widget import Widget
from textual.widgets import DataTable

from p2ptrain.tui.connection import ViewModel
from p2ptrain.tui.theme import DIM, GOOD
from p2ptrain.tui.views.peers import COLUMNS, PeerColumn, PeerRow, columns_for, format_header, format_row

SCREEN_NAMES = ("overview", "peers", "training", "network", "logs", "settings")
"""The screens, in the order of their number keys."""

WIDE_COLUMNS = 80
PALETTE = "command_palette"

BORDER_COLUMNS = 6
"""Columns of a panel's top border that the title cannot use."""

MARGIN = 2
"""Columns of padding around a table cell."""

Draw = Callable[[ViewModel, int, int], Text]
"""Renders a panel's content for a given width and height."""


class Shortcut(NamedTuple):
    key: str
    label: str
    action: str
    help: str = ""


def shortcuts_of(screen: Screen[Any], *, hidden: bool = False) -> list[Shortcut]:
    """Return the active shortcuts, the screen's own first. `hidden` includes those not in the key bar."""
    active = [one for one in screen.active_bindings.values() if one.binding.tooltip]
    active.sort(key=lambda one: (one.node is screen.app, not one.binding.show))
    found: dict[str, Shortcut] = {}
    for one in active:
        key, label = screen.app.get_key_display(one.binding), one.binding.description.lower()
        if one.binding.show or (hidden and one.binding.action != PALETTE):
            found.setdefault(
                one.binding.action, Shortcut(key, label, one.binding.action, one.binding.tooltip)
            )
    return list(found.values())


class ShortcutBar(Widget):
    """A row of clickable shortcuts. `current` is the label to highlight."""

    ALLOW_SELECT = False

    @property
    def gap(self) -> str:
        return "  "

    def __init__(self, current: str = "") -> None:
        super().__init__()
        self._current = current

    def shortcuts(self) -> list[Shortcut]:
        """Return the shortcuts. When space runs out, the last ones are dropped."""
        raise NotImplementedError

    def render(self) -> Text:
        text = Text(no_wrap=True)
        for shortcut in self._shown():
            current = shortcut.label == self._current
            text.append(f"{shortcut.key} ", GOOD if current or not self._current else DIM)
            text.append(shortcut.label.capitalize(), f"bold underline {GOOD}" if current else DIM)
            text.append(self.gap)
        return text

    async def on_click(self, event: events.Click) -> None:
        right = self.styles.padding.left
        for shortcut in self._shown():
            right += self._width(shortcut)
            if event.x < right:
                await self.app.run_action(shortcut.action, self.screen)
                return

    def _shown(self) -> list[Shortcut]:
        shortcuts = self.shortcuts()
        while shortcuts and sum(map(self._width, shortcuts)) - len(self.gap) > self.content_size.width:
            shortcuts.pop()
        return shortcuts

    def _width(self, shortcut: Shortcut) -> int:
        return len(f"{shortcut.key} {shortcut.label}{self.gap}")


class TabBar(ShortcutBar):
    @property
    def gap(self) -> str:
        return " " if self.size.width < WIDE_COLUMNS else "    "

    def shortcuts(self) -> list[Shortcut]:
        return [
            Shortcut(str(number), name, f"app.go('{name}')") for number, name in enumerate(SCREEN_NAMES, 1)
        ]


class KeyBar(ShortcutBar):
    def on_mount(self) -> None:
        self.screen.bindings_updated_signal.subscribe(self, self._changed)

    def shortcuts(self) -> list[Shortcut]:
        """Return the help key first, then the screen's keys, then the global ones."""
        return sorted(shortcuts_of(self.screen), key=lambda shortcut: shortcut.action != "keys")

    def _changed(self, _: Screen[object]) -> None:
        self.refresh()


class Panel(Widget, can_focus=True):
    """A titled box that refreshes only when its content changes.

    Args:
        draw: renders the content.
        title: a fixed title, or a function that renders one for a given width.
        rows_max: with `height: auto`, the panel fits its content up to this height. If None, the stylesheet
            sets the height.
    """

    def __init__(
        self,
        draw: Draw,
        title: str | Callable[[ViewModel, int], Text] = "",
        rows_max: int | None = None,
        **settings: Any,
    ) -> None:
        super().__init__(**settings)
        self._draw = draw
        self._title = title
        self._rows_max = rows_max
        self._model: ViewModel | None = None
        self._shown = Text()
        self._drawn_title = Text()
        self._drawn_size = Size()
        if isinstance(title, str):
            self.border_title = title

    def show(self, model: ViewModel) -> None:
        self._model = model
        before = self._shown
        self._paint()
        if self._shown != before:
            grows = self._rows_max is not None and _rows(self._shown) != _rows(before)
            self.refresh(layout=grows)

    def render(self) -> Text:
        if self._drawn_size != self.content_size:
            self._paint()
        return self._shown

    def get_content_height(self, container: Size, viewport: Size, width: int) -> int:
        if self._rows_max is None or self._model is None:
            return super().get_content_height(container, viewport, width)
        return _rows(self._draw(self._model, width, self._rows_max))

    def _paint(self) -> None:
        self._drawn_size = self.content_size
        width, height = self._drawn_size
        if self._model is None or not width:
            return
        if callable(self._title):
            title = self._title(self._model, self.size.width - BORDER_COLUMNS)
            if title != self._drawn_title:
                self._drawn_title = title
                self.border_title = title
        if self._rows_max is not None and self.styles.is_auto_height:
            height = self._rows_max
        self._shown = self._draw(self._model, width, height)


def _rows(text: Text) -> int:
    return text.plain.count("\n") + 1


class PeerTable(DataTable[Text]):
    """The peer table. It renders only the visible rows, and the cursor follows its peer when they move.

    Each row is a single `DataTable` cell, which is ten times as fast as ten cells.
    """

    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("enter", "select_cursor", "Details", tooltip="Show or hide a peer's details"),
        Binding("j", "cursor_down", "Down", show=False),
        Binding("k", "cursor_up", "Up", show=False),
    ]

    def __init__(self) -> None:
        super().__init__(cursor_type="row")
        self._peer_columns: tuple[PeerColumn, ...] = ()
        self._peers: list[PeerRow] = []
        self.useful: tuple[PeerColumn, ...] = COLUMNS

    @property
    def selected(self) -> PeerRow | None:
        """The peer under the cursor."""
        return self._peers[self.cursor_row] if 0 <= self.cursor_row < len(self._peers) else None

    def show(self, peers: list[PeerRow]) -> None:
        selected = self.selected
        self._peers = peers
        self._fit_columns()
        for index in range(self.row_count, len(peers)):
            self.add_row(Text(), key=str(index))
        for index in reversed(range(len(peers), self.row_count)):
            self.remove_row(str(index))
        if selected is not None:
            indices = {row.peer: index for index, row in enumerate(peers)}
            if (index := indices.get(selected.peer, self.cursor_row)) != self.cursor_row:
                self.move_cursor(row=index)
        self._update_visible_rows()

    def watch_scroll_y(self, old_value: float, new_value: float) -> None:
        super().watch_scroll_y(old_value, new_value)
        self._update_visible_rows()

    def on_resize(self) -> None:
        if self._peers:
            self.show(self._peers)

    def _fit_columns(self) -> None:
        width = self.size.width - MARGIN
        columns = columns_for(width, self.useful)
        if columns != self._peer_columns and width > 0:
            self._peer_columns = columns
            self.clear(columns=True)
            self.add_column(format_header(columns), width=width)

    def _update_visible_rows(self) -> None:
        first = int(self.scroll_y)
        for index in range(first, min(first + self.size.height, self.row_count, len(self._peers))):
            at = Coordinate(index, 0)
            text = format_row(self._peers[index], self._peer_columns)
            if text != self.get_cell_at(at):
                self.update_cell_at(at, text)
