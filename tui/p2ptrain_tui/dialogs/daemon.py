"""What the net can do now, shown on one example.

What is wrong, and what to do about it: `p2ptrain doctor` in a box.

No daemon answers: why, its last words, and one key that starts it.
"""

from typing import ClassVar

import msgspec
from msgspec import Struct
from rich.text import Text
from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.widgets import Static

from p2ptrain.control.api import Finding, Sample
from p2ptrain.control.client import START
from p2ptrain_tui.actions import Order
from p2ptrain_tui.connection import Node, Silence
from p2ptrain_tui.dialogs import Confirm, Dialog, Line
from p2ptrain_tui.theme import BAD, DIM, GOOD, WARN
from p2ptrain_tui.views.text import said

LINES = 5


class Absent(Dialog):
    """Stands there until frames come again."""

    TITLE = "p2ptrain is not running"
    HINT = ""
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("enter", "start", "Start"),
        Binding("j", "join", "Join"),
        Binding("escape,q", "app.quit", "Leave"),
    ]

    def __init__(self, silence: Silence, said_last: list[str]) -> None:
        super().__init__()
        known = silence.message == self.TITLE
        self._why = "nothing trains on this computer now" if known else silence.message
        if silence.repair != START:
            self._why += f"; {silence.repair}"
        self._last = said_last

    def body(self) -> ComposeResult:
        """Why, and the keys."""
        yield Static(said(self._why), id="why")
        if self._last:
            yield Static(Text("\nlast lines of its log", DIM))
            yield Static(Text("\n").join(said(line, DIM, 160) for line in self._last), id="log")
        words = {"enter": "start it", "j": "join others by invite", "q": "leave"}
        keys = [part for key, word in words.items() for part in ((key, "bold"), (f" {word}   ", DIM))]
        yield Static(Text.assemble("\n", *keys), id="keys")

    def action_start(self) -> None:
        """Start the daemon in the background."""
        self._say("starting …")
        self.app.post_message(Order(start, lambda _: None, self._failed))

    def action_join(self) -> None:
        """Ask for an invite."""
        self.app.push_screen(Line("paste an invite", "", self._join, "it begins with p2pt1"))

    def _join(self, invite: str) -> Order:
        self._say("looking at the invite …")
        return Order(lambda node: node.command("join", *invite.split()), self._joined, self._failed)

    def _joined(self, description: str) -> None:
        words = Text("\n").join(said(row) for row in description.splitlines())
        self.app.push_screen(Confirm("train with them now?", words, Order(start)))

    def _failed(self, message: str, repair: str) -> None:
        self._say(f"{message}\n{repair}", BAD)

    def _say(self, words: str, tone: str = GOOD) -> None:
        rows = [said(row, tone) for row in words.strip().splitlines()]
        self.query_one("#why", Static).update(Text("\n").join(rows))


def start(node: Node) -> str:
    """Start the daemon, in the swarm that was trained or joined last, or in a new one."""
    return node.command("start", "-d")


SIGNS = {"failure": ("✖", BAD), "warning": ("▲", WARN), "ok": ("✔", GOOD), "skipped": ("–", DIM)}
"""In the order of their weight."""


class _Diagnosis(Struct):
    findings: tuple[Finding, ...]


class Doctor(Dialog):
    """Looks at everything, which takes seconds, and shows it, the worst first."""

    TITLE = "doctor"

    def body(self) -> ComposeResult:
        """The findings."""
        yield Static(Text("looking at torch, the files and the network; takes up to 10 s …", DIM), id="words")

    def on_mount(self) -> None:
        """Begin."""
        self.app.post_message(Order(examine, self._found, self._failed))

    def _found(self, findings: tuple[Finding, ...]) -> None:
        self.query_one("#words", Static).update(write(findings))

    def _failed(self, message: str, repair: str) -> None:
        self.query_one("#words", Static).update(said(f"{message} {repair}", BAD))


def examine(node: Node) -> tuple[Finding, ...]:
    """Run the command, which also works without a daemon."""
    return msgspec.json.decode(node.command("doctor", "--json"), type=_Diagnosis).findings


def write(findings: tuple[Finding, ...]) -> Text:
    """Write the worst first, each with its repair."""
    rows = []
    for one in sorted(findings, key=lambda one: list(SIGNS).index(one.state)):
        sign, tone = SIGNS[one.state]
        row = Text.assemble((f"{sign} ", tone), (f"{one.name:<10} ", "bold" if tone in (BAD, WARN) else ""))
        rows.append(row.append_text(said(one.seen)))
        if one.repair:
            rows.append(Text("  ").append_text(said(f"→ {one.repair}", GOOD)))
    return Text("\n").join(rows)


class Trial(Dialog):
    """Asks the daemon for an example and what the net makes of it; `v` asks for another."""

    TITLE = "try the net"
    BINDINGS: ClassVar[list[BindingType]] = [Binding("v", "again", "Another")]

    def body(self) -> ComposeResult:
        """The example and the answer."""
        yield Static(id="example")

    def on_mount(self) -> None:
        """Ask for the first."""
        self.action_again()

    def action_again(self) -> None:
        """Ask for another one."""
        self._write(Text("asking the net …", DIM))
        self.app.post_message(Order(lambda node: node.client.sample(), self._answered, self._refused))

    def _answered(self, sample: Sample) -> None:
        rows = [said(row) for row in sample.text.splitlines()]
        self._write(Text("\n").join([*rows, Text(f"\nat step {sample.step}   v another", DIM)]))

    def _refused(self, message: str, repair: str) -> None:
        self._write(said(f"{message} {repair}", BAD))

    def _write(self, text: Text) -> None:
        self.query_one("#example", Static).update(text)
