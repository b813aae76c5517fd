"""Dialogs for starting the daemon, running the doctor, and trying the model."""

from typing import ClassVar

import msgspec
from msgspec import Struct
from rich.text import Text
from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.widgets import Static

from p2ptrain.control.api import Finding, Sample
from p2ptrain.control.client import NOT_RUNNING, START_HINT
from p2ptrain_tui.connection import DaemonCall, Disconnected, Node
from p2ptrain_tui.dialogs import ConfirmDialog, Dialog, InputDialog, key_hints
from p2ptrain_tui.theme import BAD, DIM, GOOD, WARN
from p2ptrain_tui.views.text import safe_text

LOG_LINES = 5

SYMBOLS = {"failure": ("✖", BAD), "warning": ("▲", WARN), "ok": ("✔", GOOD), "skipped": ("–", DIM)}
"""The states of a finding, most severe first."""


class NotRunningDialog(Dialog):
    """Shown while the daemon is unreachable. Offers to start it or to join a swarm."""

    TITLE = NOT_RUNNING
    HINT = ""
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("enter", "start", "Start"),
        Binding("j", "join", "Join"),
        Binding("escape,q", "app.quit", "Quit"),
    ]

    def __init__(self, disconnected: Disconnected, log_lines: list[str]) -> None:
        super().__init__()
        self._why = (
            "this computer is not training" if disconnected.message == NOT_RUNNING else disconnected.message
        )
        if disconnected.hint != START_HINT:
            self._why += f"; {disconnected.hint}"
        self._log_lines = log_lines

    def body(self) -> ComposeResult:
        yield Static(safe_text(self._why), id="text")
        if self._log_lines:
            yield Static(Text("\nend of the log", DIM))
            yield Static(Text("\n").join(safe_text(line, DIM, 160) for line in self._log_lines), id="log")
        yield key_hints({"enter": "start", "j": "join with an invite", "q": "quit"})

    def action_start(self) -> None:
        self.show(Text("starting …", GOOD))
        self.app.post_message(DaemonCall(start, lambda _: None, self.show_error))

    def action_join(self) -> None:
        hint = (
            "a link, or a word that starts with p2pt1\nmembers will see your IP address and training results"
        )
        self.app.push_screen(InputDialog("paste an invite", "", self._join, hint))

    def _join(self, invite: str) -> DaemonCall:
        self.show(Text("checking the invite …", GOOD))
        args = ("join", "--yes", "--no-start", "--", invite)  # the command has no terminal to ask in
        return DaemonCall(lambda node: node.command(*args), self._joined, self.show_error)

    def _joined(self, description: str) -> None:
        text = Text("\n").join(safe_text(row) for row in description.splitlines())
        self.app.push_screen(ConfirmDialog("start training with this swarm?", text, DaemonCall(start)))


def start(node: Node) -> str:
    """Start the daemon in the most recently used swarm, or in a new one."""
    return node.command("start", "-d")


class _DoctorOutput(Struct):
    findings: tuple[Finding, ...]


class DoctorDialog(Dialog):
    """Runs `p2ptrain doctor` and lists its findings, most severe first."""

    TITLE = "doctor"

    def body(self) -> ComposeResult:
        yield Static(Text("checking torch, files and network; this takes up to 10 s …", DIM), id="text")

    def on_mount(self) -> None:
        self.app.post_message(DaemonCall(run_doctor, self._show_findings, self.show_error))

    def _show_findings(self, findings: tuple[Finding, ...]) -> None:
        rows = []
        for finding in sorted(findings, key=lambda finding: list(SYMBOLS).index(finding.state)):
            symbol, style = SYMBOLS[finding.state]
            name = (f"{finding.name:<10} ", "bold" if style in (BAD, WARN) else "")
            rows.append(Text.assemble((f"{symbol} ", style), name, safe_text(finding.seen)))
            if finding.repair:
                rows.append(Text("  ").append_text(safe_text(f"→ {finding.repair}", GOOD)))
        self.show(Text("\n").join(rows))


def run_doctor(node: Node) -> tuple[Finding, ...]:
    """Run the doctor as a command, which works even without a daemon."""
    return msgspec.json.decode(node.command("doctor", "--json"), type=_DoctorOutput).findings


class SampleDialog(Dialog):
    """Shows the current model's output for an example."""

    TITLE = "try the model"
    BINDINGS: ClassVar[list[BindingType]] = [Binding("v", "again", "Another")]

    def body(self) -> ComposeResult:
        yield Static(id="text")

    def on_mount(self) -> None:
        self.action_again()

    def action_again(self) -> None:
        self.show(Text("running the model …", DIM))
        self.app.post_message(
            DaemonCall(lambda node: node.client.sample(), self._show_sample, self.show_error)
        )

    def _show_sample(self, sample: Sample) -> None:
        rows = [safe_text(row) for row in sample.text.splitlines()]
        self.show(Text("\n").join([*rows, Text(f"\nat step {sample.step}   v another", DIM)]))
