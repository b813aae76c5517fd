"""Who is reached how, how others reach this node, and what goes over the line."""

from typing import Any

from rich.text import Text
from textual.app import ComposeResult
from textual.containers import Horizontal
from textual.widgets import Tree
from textual.widgets.tree import TreeNode

from p2ptrain_tui.model import Story
from p2ptrain_tui.screens import Place
from p2ptrain_tui.theme import DIM, GOOD
from p2ptrain_tui.views.peers import BRANCHES, branches, reach, traffic
from p2ptrain_tui.views.text import said
from p2ptrain_tui.widgets import Panel


class Network(Place):
    """A tree of ways, words below."""

    NAME = "network"

    def body(self) -> ComposeResult:
        """The tree takes what is left."""
        yield Routes("you")
        with Horizontal(id="lines"):
            yield Panel(reach, "how others reach you", id="reach")
            yield Panel(traffic, "traffic", id="traffic")

    def on_mount(self) -> None:
        """Let the arrow keys move in the tree."""
        self.query_one(Routes).focus()

    def show(self, story: Story) -> None:
        """Change what is new in the tree."""
        super().show(story)
        self.query_one(Routes).show(story)


class Routes(Tree[str]):
    """Members below the way in which they are reached; only labels that changed are written."""

    def on_mount(self) -> None:
        """Name the frame."""
        self.border_title = "who is reached how"
        self.root.expand()
        self._ways: dict[str, TreeNode[str]] = {}

    def show(self, story: Story) -> None:
        """Take what is known now."""
        self._label(self.root, said(f"{story.status.name} (you)", f"bold {GOOD}"))
        ways = branches(story)
        if list(ways) != list(self._ways):
            self.root.remove_children()
            self._ways = {way: self.root.add(BRANCHES[way].name, way, expand=True) for way in ways}
        for way, members in ways.items():
            branch = self._ways[way]
            self._label(branch, Text.assemble(BRANCHES[way].name, (f"  {len(members)}", DIM)))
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
