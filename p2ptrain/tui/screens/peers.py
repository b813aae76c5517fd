"""The screens about peers: a table to sort and filter, and the network with its routes and traffic."""

from typing import Any, ClassVar

from rich.text import Text
from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.containers import Horizontal
from textual.widgets import Tree
from textual.widgets.tree import TreeNode

from p2ptrain.control.api import PeerCommand
from p2ptrain.display import roster
from p2ptrain.tui.connection import DaemonCall, ViewModel
from p2ptrain.tui.dialogs import run
from p2ptrain.tui.dialogs.common import ConfirmDialog, InputDialog
from p2ptrain.tui.screens.base import BaseScreen, FilteredScreen
from p2ptrain.tui.theme import DIM, GOOD
from p2ptrain.tui.views.common import lines, safe_text
from p2ptrain.tui.views.peers import (
    BRANCHES,
    PeerRow,
    branches,
    details,
    filter_and_sort,
    reachability,
    rows,
    traffic,
    useful_columns,
)
from p2ptrain.tui.widgets import Panel, PeerTable

DETAILS_HEIGHT_MIN = 32


class PeersScreen(FilteredScreen):
    NAME = "peers"
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("s", "sort", "Sort", tooltip="Sort by the next column"),
        Binding("r", "reverse", "Reverse", tooltip="Reverse the sort order"),
        Binding("enter", "details", "Details"),
        Binding("n", "alias", "Name", show=False, tooltip="Rename this peer on this computer"),
        Binding("B", "ban", "Ban", show=False, tooltip="Disconnect and ignore this peer"),
        Binding("X", "revoke", "Revoke", tooltip="Remove this member from the swarm"),
    ]

    def __init__(self) -> None:
        super().__init__()
        self._column = 0
        self._reverse = False

    def body(self) -> ComposeResult:
        yield PeerTable()
        yield Panel(self._details, "details", rows_max=9, id="details")

    def on_mount(self) -> None:
        self.query_one("#details").display = self.app.size.height >= DETAILS_HEIGHT_MIN
        self.query_one(PeerTable).focus()

    def show(self, model: ViewModel) -> None:
        columns = useful_columns(model)
        column = columns[self._column % len(columns)].name
        peers = rows(model)
        found = filter_and_sort(peers, column, reverse=self._reverse, search=self.search)
        table = self.query_one(PeerTable)
        table.useful = columns
        table.show(found)
        symbol = "▼" if self._reverse else "▲"
        table.border_title = f"{len(found)} of {len(peers)}, by {column} {symbol}"
        account = model.status.account
        unit = f"speed in {roster.unit(account.example_tokens)}/s" if account else ""
        table.border_subtitle = "esc shows all" if self.search else unit
        super().show(model)

    def on_data_table_row_highlighted(self) -> None:
        if self.model is not None:
            self.query_one("#details", Panel).show(self.model)

    def on_data_table_row_selected(self) -> None:
        """Handle Enter, which the table consumes before the screen's binding sees it."""
        self.action_details()

    def action_sort(self) -> None:
        self._column += 1
        self.redraw()

    def action_reverse(self) -> None:
        self._reverse = not self._reverse
        self.redraw()

    def action_details(self) -> None:
        panel = self.query_one("#details", Panel)
        panel.display = not panel.display
        self.redraw()

    def action_alias(self) -> None:
        row = self.query_one(PeerTable).selected
        if row is not None and not row.you:
            self.app.push_screen(_alias(row))

    def action_ban(self) -> None:
        row = self.query_one(PeerTable).selected
        if row is not None and not row.you:
            self.app.push_screen(_ban(row))

    def action_revoke(self) -> None:
        row = self.query_one(PeerTable).selected
        if row is not None and not row.you and self.model is not None:
            self.post_message(run.revoke(self.model.status, row.peer, row.name))

    def check_action(self, action: str, parameters: tuple[object, ...]) -> bool:
        account = self.model.status.account if self.model else None
        return action != "revoke" or bool(account and account.is_founder)

    def _details(self, model: ViewModel, width: int, height: int) -> Text:
        row = self.query_one(PeerTable).selected
        return Text() if row is None else lines(*details(row, model)[:height], width=width)


def _alias(row: PeerRow) -> InputDialog:
    return InputDialog(
        "rename this peer",
        row.name,
        lambda name: DaemonCall(lambda node: node.client.peer(PeerCommand(row.peer, alias=name))),
        hint="leave empty to use its own name",
    )


def _ban(row: PeerRow) -> ConfirmDialog:
    return ConfirmDialog(
        "ban this peer?",
        safe_text(f"{row.name} will be disconnected and ignored. `p2ptrain peers unban` undoes this."),
        DaemonCall(lambda node: node.client.peer(PeerCommand(row.peer, ban=True))),
    )


class NetworkScreen(BaseScreen):
    NAME = "network"

    def body(self) -> ComposeResult:
        yield RouteTree("you")
        with Horizontal(id="lines"):
            yield Panel(reachability, "how others reach you", id="reach")
            yield Panel(traffic, "traffic", id="traffic")

    def on_mount(self) -> None:
        self.query_one(RouteTree).focus()

    def show(self, model: ViewModel) -> None:
        super().show(model)
        self.query_one(RouteTree).show(model)


class RouteTree(Tree[str]):
    """Members grouped by route. Only labels that have changed are updated."""

    def on_mount(self) -> None:
        self.border_title = "routes to peers"
        self.root.expand()
        self._routes: dict[str, TreeNode[str]] = {}

    def show(self, model: ViewModel) -> None:
        self._label(self.root, safe_text(f"{model.status.name} (you)", f"bold {GOOD}"))
        routes = branches(model)
        if list(routes) != list(self._routes):
            self.root.remove_children()
            self._routes = {
                route: self.root.add(BRANCHES[route].name, route, expand=True) for route in routes
            }
        for route, members in routes.items():
            branch = self._routes[route]
            self._label(branch, Text.assemble(BRANCHES[route].name, (f"  {len(members)}", DIM)))
            self._write(branch, members)

    def _write(self, branch: TreeNode[str], members: list[tuple[str, Text]]) -> None:
        if [node.data for node in branch.children] != [key for key, _ in members]:
            branch.remove_children()
            for key, label in members:
                branch.add_leaf(label, key)
            return
        for node, (_, label) in zip(branch.children, members, strict=True):
            self._label(node, label)

    def _label(self, node: TreeNode[Any], label: Text) -> None:
        if node.label != label:
            node.set_label(label)
