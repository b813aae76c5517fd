"""The dialogs that act on the run or its model. Each ends in a command, which asks for confirmation."""

import os
from collections.abc import Callable
from datetime import datetime
from functools import partial
from pathlib import Path

import msgspec
from msgspec import Struct
from textual.app import ComposeResult
from textual.widgets import Static

from p2ptrain.control import _account
from p2ptrain.control.api import Status
from p2ptrain.control.formatting import number, rounded
from p2ptrain.protocol.errors import ControlError
from p2ptrain_tui.connection import CommandCall, DaemonCall, Node
from p2ptrain_tui.dialogs import ChoiceDialog, Dialog, InputDialog
from p2ptrain_tui.views import safe_text

FORMS = {"for Ollama and llama.cpp": "gguf", "for transformers": "transformers", "the plain weights": ""}


def export(status: Status) -> Dialog:
    if status.swarm.task != "text":
        return _where(status, "")
    return ChoiceDialog("export the model", [(text, _where(status, form)) for text, form in FORMS.items()])


def _where(status: Status, form: str) -> InputDialog:
    path = Path.cwd() / (f"model-{form}" if form else "model.safetensors")
    return InputDialog("export it to", str(path), partial(_export, status, form), "enter exports")


def _export(status: Status, form: str, typed: str) -> CommandCall | str:
    path = os.path.expanduser(typed.strip('"'))
    if not path or os.path.lexists(path):
        return "choose a name that is not in use"
    return CommandCall("export", ("export", status.swarm.id, "-o", path, *(("--as", form) if form else ())))


def finish(status: Status) -> InputDialog:
    def command(by: str) -> CommandCall:
        words = "swarm", "finish", "--swarm", status.swarm.id, *([f"--by={by}"] if by else [])
        return CommandCall("finish the run", words)

    return InputDialog("finish the run by", "", command, "such as sunday, 22:00 or 3h; empty for soon")


def revoke(status: Status, peer: str, name: str) -> CommandCall:
    return CommandCall(f"revoke {name}", ("swarm", "revoke", "--swarm", status.swarm.id, peer))


class Snapshot(Struct):
    """The fields of `p2ptrain swarm snapshots --json` that the choice needs."""

    id: str
    kept_at: datetime
    examples: int
    tokens: int
    loss: float | None
    is_abandoned: bool

    def __str__(self) -> str:
        work = f"{rounded(self.tokens)} tokens" if self.tokens else f"{rounded(self.examples)} examples"
        given_up = ", given up" if self.is_abandoned else ""
        return f"{self.kept_at:%a %d %b %H:%M}  {work}, loss {number(self.loss)}{given_up}"


class Snapshots(Struct):
    snapshots: list[Snapshot]


def restore(status: Status, show: Callable[[Dialog], object]) -> DaemonCall:
    """Fetch the snapshots, and pass the choice among them to `show`."""
    swarm = "--swarm", status.swarm.id

    def fetch(node: Node) -> list[Snapshot]:
        found = msgspec.json.decode(node.command("swarm", "snapshots", *swarm, "--json"), type=Snapshots)
        if not found.snapshots:
            raise ControlError(
                "there are no snapshots yet", "The first is kept within half an hour of training"
            )
        return found.snapshots[::-1]

    def choose(snapshots: list[Snapshot]) -> None:
        options = [
            (str(one), CommandCall("restore", ("swarm", "restore", *swarm, one.id))) for one in snapshots
        ]
        show(ChoiceDialog("restore a snapshot", options))

    return DaemonCall(fetch, choose)


class WarningsDialog(Dialog):
    """Has room for more warnings than the top of the screen."""

    TITLE = "warnings"
    HINT = "↑ ↓ scroll   esc close"

    def __init__(self, status: Status) -> None:
        super().__init__()
        self._texts = [*(one.text for one in _account.warnings(status)), status.role.advice]

    def body(self) -> ComposeResult:
        for text in list(filter(None, self._texts)) or ["nothing is wrong"]:
            yield Static(safe_text(text).append("\n"))
