"""The network screen: routes to peers, reachability and traffic."""

from typing import Any

from rich.text import Text
from textual.app import ComposeResult
from textual.containers import Horizontal
from textual.widgets import Tree
from textual.widgets.tree import TreeNode

from p2ptrain_tui.connection import ViewModel
from p2ptrain_tui.screens import BaseScreen
from p2ptrain_tui.theme import DIM, GOOD
from p2ptrain_tui.views import safe_text
from p2ptrain_tui.views.peers import BRANCHES, branches, reachability, traffic
from p2ptrain_tui.widgets import Panel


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
        known = {node.data: node for node in branch.children}
        if [node.data for node in branch.children] != [key for key, _ in members]:
            branch.remove_children()
            for key, label in members:
                branch.add_leaf(label, key)
            return
        for key, label in members:
            self._label(known[key], label)

    def _label(self, node: TreeNode[Any], label: Text) -> None:
        if node.label != label:
            node.set_label(label)
