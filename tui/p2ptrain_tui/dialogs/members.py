"""Dialogs for invites and join requests."""

from collections.abc import Callable
from datetime import datetime
from typing import ClassVar

from rich.text import Text
from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.containers import Horizontal
from textual.widgets import Static

from p2ptrain.control.api import InviteCommand, Invited, JoinRequest, Requests
from p2ptrain.control.qr import draw_qr
from p2ptrain_tui.connection import DaemonCall
from p2ptrain_tui.dialogs import ChoiceDialog, ConfirmDialog, Dialog
from p2ptrain_tui.theme import DIM, GOOD
from p2ptrain_tui.views.text import end_time, safe_text

QR_MARGIN_ROWS, TEXT_COLUMNS = 4, 50
"""The rows around a QR code and the columns beside it. The code is omitted if it does not fit."""


def join_requests(show: Callable[[Dialog], object]) -> DaemonCall:
    """Fetch the pending join requests, and pass the matching dialog to `show`."""
    return DaemonCall(lambda node: node.client.requests(), lambda found: show(_requests_dialog(found)))


def _requests_dialog(found: Requests) -> Dialog:
    if found.requests:
        options = [(f"{safe_text(r.name)}   {safe_text(r.code)}", _admit(r)) for r in found.requests]
        return ChoiceDialog("join requests", options)
    if found.visible:
        text = "The swarm is visible on the local network. Anyone who runs `p2ptrain join` appears here."
        return ConfirmDialog("no join requests: hide the swarm?", safe_text(text), _set_visibility("--off"))
    text = "Anyone on the network can then see its name and task, and ask to join. You decide who gets in."
    return ConfirmDialog("show the swarm on the local network?", safe_text(text), _set_visibility())


def _admit(request: JoinRequest) -> ConfirmDialog:
    text = (
        f"{request.name} at {request.address}. If the codes differ, someone is intercepting the connection."
    )
    return ConfirmDialog(
        f"does the other screen show {safe_text(request.code).plain}?",
        safe_text(text),
        DaemonCall(lambda node: node.client.admit(request.code)),
    )


def _set_visibility(*flags: str) -> DaemonCall:
    return DaemonCall(lambda node: "; ".join(node.command("swarm", "visible", *flags).splitlines()))


class InviteDialog(Dialog):
    """Creates an invite and shows it as text and as a QR code."""

    TITLE = "invite others"
    BINDINGS: ClassVar[list[BindingType]] = [Binding("y", "copy", "Copy")]

    def __init__(self) -> None:
        super().__init__()
        self._invite = ""

    def body(self) -> ComposeResult:
        with Horizontal():
            yield Static(id="code")
            yield Static(Text("creating an invite …", DIM), id="text")

    def on_mount(self) -> None:
        request = DaemonCall(
            lambda node: node.client.invite(InviteCommand()), self._show_invite, self.show_error
        )
        self.app.post_message(request)

    def action_copy(self) -> None:
        if self._invite:
            self.app.copy_to_clipboard(self._invite)
            self.notify("copied, if your terminal allows it", markup=False)

    def _show_invite(self, invited: Invited) -> None:
        self._invite = invited.link or invited.invite
        drawn = Text.from_ansi(draw_qr(invited.link or invited.invite.upper()))
        rows = drawn.plain.splitlines()
        width, height = self.app.size
        if len(rows) + QR_MARGIN_ROWS <= height and len(rows[0]) + TEXT_COLUMNS <= width:
            self.query_one("#code", Static).update(drawn)
        until = end_time(invited.expires, datetime.now().timestamp())
        uses = "any number of" if invited.uses is None else invited.uses
        argument = f'"{invited.link}"' if invited.link else invited.invite
        text = Text.assemble(
            ("p2ptrain join ", DIM), (argument, GOOD), ("\n\n", ""),
            (f"admits {uses} computers to {invited.swarm} until {until}   ", DIM),
            ("y", "bold"), (" copy", DIM),
        )  # fmt: skip
        self.show(text)
