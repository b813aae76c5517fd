"""The table of peers. Each row is a place: whoever is sorted there is written into it, if anybody sees it.

A row is one cell of `DataTable`, which takes a tenth of the time that ten cells take.

A frame with a title, in which a function draws what it makes of the newest story.

Rows of keys and what they do; a click does the same. Where there is no room, whole words go.

Parts that screens are put together from.
"""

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

from p2ptrain_tui.model import Story
from p2ptrain_tui.theme import DIM, GOOD
from p2ptrain_tui.views.peers import Column, Row, columns_for, head, written

PLACES = ("overview", "peers", "training", "network", "logs", "settings")
"""All screens, by the digits that show them."""


ROOMY = 80
PALETTE = "command_palette"


class Link(NamedTuple):
    """A key, a word, an action of Textual, and perhaps more words."""

    key: str
    word: str
    action: str
    help: str = ""


def links_of(screen: Screen[Any], *, hidden: bool = False) -> list[Link]:
    """Return what keys do on a screen, its own first. hidden: also those that have no place below it."""
    active = [one for one in screen.active_bindings.values() if one.binding.tooltip]
    active.sort(key=lambda one: (one.node is screen.app, not one.binding.show))
    found: dict[str, Link] = {}
    for one in active:
        key, word = screen.app.get_key_display(one.binding), one.binding.description.lower()
        if one.binding.show or (hidden and one.binding.action != PALETTE):
            found.setdefault(one.binding.action, Link(key, word, one.binding.action, one.binding.tooltip))
    return list(found.values())


class Links(Widget):
    """A row of links. `here`: the word that says where one is."""

    ALLOW_SELECT = False

    @property
    def gap(self) -> str:
        """What stands between two."""
        return "  "

    def __init__(self, here: str = "") -> None:
        super().__init__()
        self._here = here

    def links(self) -> list[Link]:
        """Return all links, the first ones stay longest."""
        raise NotImplementedError

    def render(self) -> Text:
        """Write the links that have room."""
        text = Text(no_wrap=True)
        for link in self._shown():
            here = link.word == self._here
            text.append(f"{link.key} ", GOOD if here or not self._here else DIM)
            text.append(link.word.capitalize(), f"bold underline {GOOD}" if here else DIM)
            text.append(self.gap)
        return text

    async def on_click(self, event: events.Click) -> None:
        """Do what the key would."""
        right = self.styles.padding.left
        for link in self._shown():
            right += self._width(link)
            if event.x < right:
                await self.app.run_action(link.action, self.screen)
                return

    def _shown(self) -> list[Link]:
        links = self.links()
        while links and sum(map(self._width, links)) - len(self.gap) > self.content_size.width:
            links.pop()
        return links

    def _width(self, link: Link) -> int:
        return len(f"{link.key} {link.word}{self.gap}")


class Places(Links):
    """The names of all screens."""

    @property
    def gap(self) -> str:
        """Names stand apart where there is room."""
        return " " if self.size.width < ROOMY else "    "

    def links(self) -> list[Link]:
        """Return them by their digits."""
        return [Link(str(number), name, f"app.go('{name}')") for number, name in enumerate(PLACES, 1)]


class Keys(Links):
    """The keys that work on this screen."""

    def on_mount(self) -> None:
        """Follow the focus: other keys work elsewhere."""
        self.screen.bindings_updated_signal.subscribe(self, self._changed)

    def links(self) -> list[Link]:
        """Return the help first, then the screen's own keys, then those that work everywhere."""
        return sorted(links_of(self.screen), key=lambda link: link.action != "keys")

    def _changed(self, _: Screen[object]) -> None:
        self.refresh()


Draw = Callable[[Story, int, int], Text]
"""Draws in so many columns and rows."""

FRAME = 6
"""Columns of the upper border that no title takes."""


class Panel(Widget, can_focus=True):
    """Goes to the terminal only if the picture is another one.

    Args:
        draw: makes the picture.
        title: words of the frame, or what makes them for so many columns.
        rows_max: it may draw so many rows, and is as high as what it drew; needs `height: auto`.
            None: as high as the styles say.
    """

    def __init__(
        self,
        draw: Draw,
        title: str | Callable[[Story, int], Text] = "",
        rows_max: int | None = None,
        **settings: Any,
    ) -> None:
        super().__init__(**settings)
        self._draw = draw
        self._title = title
        self._rows_max = rows_max
        self._story: Story | None = None
        self._shown = Text()
        self._titled = Text()
        self._room = Size()
        if isinstance(title, str):
            self.border_title = title

    def show(self, story: Story) -> None:
        """Take what is known now."""
        self._story = story
        before = self._shown
        self._paint()
        if self._shown != before:
            grows = self._rows_max is not None and _rows(self._shown) != _rows(before)
            self.refresh(layout=grows)

    def render(self) -> Text:
        """Return the picture, drawn again if there is another room for it."""
        if self._room != self.content_size:
            self._paint()
        return self._shown

    def get_content_height(self, container: Size, viewport: Size, width: int) -> int:
        """Return the rows of the picture that so many columns would have."""
        if self._rows_max is None or self._story is None:
            return super().get_content_height(container, viewport, width)
        return _rows(self._draw(self._story, width, self._rows_max))

    def _paint(self) -> None:
        self._room = self.content_size
        width, height = self._room
        if self._story is None or not width:
            return
        if callable(self._title):
            title = self._title(self._story, self.size.width - FRAME)
            if title != self._titled:
                self._titled = title
                self.border_title = title
        if self._rows_max is not None and self.styles.is_auto_height:
            height = self._rows_max
        self._shown = self._draw(self._story, width, height)


def _rows(text: Text) -> int:
    return text.plain.count("\n") + 1


MARGIN = 2
"""Columns of the terminal beside a cell."""


class Roster(DataTable[Text]):
    """Thousands of peers cost no more than those on the screen; the cursor stays with its peer."""

    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("enter", "select_cursor", "Details", tooltip="All that is known of one peer"),
        Binding("j", "cursor_down", "Down", show=False),
        Binding("k", "cursor_up", "Up", show=False),
    ]

    def __init__(self) -> None:
        super().__init__(cursor_type="row")
        self._parts: tuple[Column, ...] = ()
        self._peers: list[Row] = []

    @property
    def chosen(self) -> Row | None:
        """The peer under the cursor."""
        return self._peers[self.cursor_row] if 0 <= self.cursor_row < len(self._peers) else None

    def show(self, peers: list[Row]) -> None:
        """Take everybody, in the order of the rows."""
        chosen = self.chosen
        self._peers = peers
        self._divide()
        for place in range(self.row_count, len(peers)):
            self.add_row(Text(), key=str(place))
        for place in reversed(range(len(peers), self.row_count)):
            self.remove_row(str(place))
        if chosen is not None:
            places = {row.peer: place for place, row in enumerate(peers)}
            self._follow(places.get(chosen.peer, self.cursor_row))
        self._write()

    def watch_scroll_y(self, old_value: float, new_value: float) -> None:
        """Write what comes into view."""
        super().watch_scroll_y(old_value, new_value)
        self._write()

    def on_resize(self) -> None:
        """Use the room that there is."""
        if self._peers:
            self.show(self._peers)

    def _follow(self, place: int) -> None:
        if place != self.cursor_row:
            self.move_cursor(row=place)

    def _divide(self) -> None:
        """Divide the width among columns."""
        width = self.size.width - MARGIN
        parts = columns_for(width)
        if parts != self._parts and width > 0:
            self._parts = parts
            self.clear(columns=True)
            self.add_column(head(parts), width=width)

    def _write(self) -> None:
        first = int(self.scroll_y)
        for place in range(first, min(first + self.size.height, self.row_count, len(self._peers))):
            at = Coordinate(place, 0)
            text = written(self._peers[place], self._parts)
            if text != self.get_cell_at(at):
                self.update_cell_at(at, text)
