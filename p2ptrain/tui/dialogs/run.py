"""The dialogs that act on the run or its model. Each ends in a command, which asks for confirmation."""

import os
from collections.abc import Callable
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from textual.app import ComposeResult
from textual.widgets import Static

from p2ptrain.control.api import Status
from p2ptrain.display import run_status
from p2ptrain.display.formatting import number, rounded
from p2ptrain.protocol.errors import ControlError
from p2ptrain.tui.connection import CommandCall, DaemonCall, Node
from p2ptrain.tui.dialogs.common import ChoiceDialog, Dialog, InputDialog
from p2ptrain.tui.views.common import safe_text

if TYPE_CHECKING:
    from p2ptrain.operations.swarms.snapshots import Snapshot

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


def _label(snapshot: Snapshot) -> str:
    work = (
        f"{rounded(snapshot.tokens)} tokens" if snapshot.tokens else f"{rounded(snapshot.examples)} examples"
    )
    given_up = ", given up" if snapshot.is_abandoned else ""
    kept_at = datetime.fromisoformat(snapshot.kept_at)
    return f"{kept_at:%a %d %b %H:%M}  {work}, loss {number(snapshot.loss)}{given_up}"


def restore(status: Status, show: Callable[[Dialog], object]) -> DaemonCall:
    """Fetch the snapshots, and pass the choice among them to `show`."""
    swarm = "--swarm", status.swarm.id

    def fetch(node: Node) -> list[Snapshot]:
        found = [one for one in node.snapshots(status.swarm.id) if not one.is_only_here]
        if not found:
            raise ControlError(
                "there are no snapshots yet", "The first is kept within half an hour of training"
            )
        return found[::-1]

    def choose(snapshots: list[Snapshot]) -> None:
        options = [
            (_label(one), CommandCall("restore", ("swarm", "restore", *swarm, one.id))) for one in snapshots
        ]
        show(ChoiceDialog("restore a snapshot", options))

    return DaemonCall(fetch, choose)


class WarningsDialog(Dialog):
    """Has room for more warnings than the top of the screen."""

    TITLE = "warnings"
    HINT = "↑ ↓ scroll   esc close"

    def __init__(self, status: Status) -> None:
        super().__init__()
        self._texts = [*(one.text for one in run_status.warnings(status)), status.role.advice]

    def body(self) -> ComposeResult:
        for text in list(filter(None, self._texts)) or ["nothing is wrong"]:
            yield Static(safe_text(text).append("\n"))
