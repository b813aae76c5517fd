"""Everybody in the swarm, as a table; enter shows all that is known of one."""

from typing import ClassVar

from rich.text import Text
from textual.app import ComposeResult
from textual.binding import Binding, BindingType

from p2ptrain.control.api import PeerCommand
from p2ptrain_tui.actions import Order
from p2ptrain_tui.dialogs import Confirm, Line
from p2ptrain_tui.model import Story
from p2ptrain_tui.screens import Filtered
from p2ptrain_tui.views.peers import COLUMNS, Row, arrange, details, rows
from p2ptrain_tui.views.text import lines, said
from p2ptrain_tui.widgets import Panel, Roster

ROOMY = 32


class Peers(Filtered):
    """Sorted by one column, filtered by words."""

    NAME = "peers"
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("s", "sort", "Sort", tooltip="Sort by the next column"),
        Binding("r", "reverse", "Reverse", tooltip="Sort the other way round"),
        Binding("enter", "details", "Details"),
        Binding("n", "alias", "Name", show=False, tooltip="Show this peer by a name of yours"),
        Binding("B", "ban", "Ban", show=False, tooltip="Have nothing to do with this peer"),
    ]

    def __init__(self) -> None:
        super().__init__()
        self._column = 0
        self._reverse = False

    def body(self) -> ComposeResult:
        """The table, and below it the details of the chosen peer when asked for."""
        yield Roster()
        yield Panel(self._details, "details", id="details")

    def on_mount(self) -> None:
        """Let the arrow keys move the cursor at once; where there is room, details are open."""
        self.query_one("#details").display = self.app.size.height >= ROOMY
        self.query_one(Roster).focus()

    def show(self, story: Story) -> None:
        """Write the rows that are seen."""
        column = COLUMNS[self._column].name
        peers = rows(story)
        found = arrange(peers, column, reverse=self._reverse, words=self.words)
        roster = self.query_one(Roster)
        roster.show(found)
        sign = "▼" if self._reverse else "▲"
        roster.border_title = f"{len(found)} of {len(peers)}, by {column} {sign}"
        roster.border_subtitle = "esc shows all" if self.words else ""
        super().show(story)

    def on_data_table_row_highlighted(self) -> None:
        """Show the details of whoever is chosen now."""
        if self.story is not None:
            self.query_one("#details", Panel).show(self.story)

    def on_data_table_row_selected(self) -> None:
        """Show or hide the details: the table takes the key itself."""
        self.action_details()

    def action_sort(self) -> None:
        """Sort by the next column."""
        self._column = (self._column + 1) % len(COLUMNS)
        self.again()

    def action_reverse(self) -> None:
        """Sort the other way."""
        self._reverse = not self._reverse
        self.again()

    def action_details(self) -> None:
        """Show or hide what is known of one peer."""
        panel = self.query_one("#details", Panel)
        panel.display = not panel.display
        self.again()

    def action_alias(self) -> None:
        """Ask for another name."""
        row = self.query_one(Roster).chosen
        if row is not None and not row.you:
            self.app.push_screen(_alias(row))

    def action_ban(self) -> None:
        """Ask whether this peer shall be left alone."""
        row = self.query_one(Roster).chosen
        if row is not None and not row.you:
            self.app.push_screen(_ban(row))

    def _details(self, story: Story, width: int, height: int) -> Text:
        row = self.query_one(Roster).chosen
        return Text() if row is None else lines(*details(row, story)[:height], width=width)


def _alias(row: Row) -> Line:
    return Line(
        "what shall this peer be called here?",
        row.name,
        lambda name: Order(lambda node: node.client.peer(PeerCommand(row.peer, alias=name))),
        hint="empty: by its own name",
    )


def _ban(row: Row) -> Confirm:
    return Confirm(
        "have nothing to do with it?",
        said(f"{row.name} is disconnected, and nothing of it is taken. `p2ptrain peers unban` undoes it."),
        Order(lambda node: node.client.peer(PeerCommand(row.peer, ban=True))),
    )
