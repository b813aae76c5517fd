"""An invite for others: to paste, or to photograph.

Who asks to join from the local network, and the question whether it is who it says.
"""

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
from p2ptrain_tui.actions import Order
from p2ptrain_tui.dialogs import Choice, Confirm, Dialog
from p2ptrain_tui.theme import BAD, DIM, GOOD
from p2ptrain_tui.views.text import end, said


def who_asks(show: Callable[[Dialog], object]) -> Order:
    """Ask the daemon who wants to join, and show what can be answered."""

    def answered(requests: Requests) -> None:
        show(_answers(requests))

    return Order(lambda node: node.client.requests(), answered)


def _answers(found: Requests) -> Dialog:
    if found.requests:
        asking = [(f"{said(one.name).plain}   {said(one.code).plain}", _admit(one)) for one in found.requests]
        return Choice("who asks to join?", asking)
    if found.visible:
        words = "The swarm is shown on the local network. Others run `p2ptrain join`, and appear here."
        return Confirm("nobody asks: hide the swarm?", said(words), _show("--off"))
    words = "Everyone there can then read its name and its task, and ask to join. You decide who may."
    return Confirm("show the swarm on the local network?", said(words), _show())


def _admit(one: JoinRequest) -> Confirm:
    words = f"{one.name} at {one.address}. If its screen shows another code, somebody is between you."
    return Confirm(
        f"does the other screen show {said(one.code).plain}?",
        said(words),
        Order(lambda node: node.client.admit(one.code)),
    )


def _show(*more: str) -> Order:
    return Order(lambda node: "; ".join(node.command("swarm", "visible", *more).splitlines()))


FRAME = 4
WORDS = 50
"""Rows around the picture, and columns beside it. Where there is less room, there are words only."""


class Invite(Dialog):
    """Asks the daemon for an invite, and shows it."""

    TITLE = "invite others"
    BINDINGS: ClassVar[list[BindingType]] = [Binding("y", "copy", "Copy")]

    def __init__(self) -> None:
        super().__init__()
        self._invite = ""

    def body(self) -> ComposeResult:
        """The picture, and the words below it."""
        with Horizontal():
            yield Static(id="code")
            yield Static(Text("asking the daemon …", DIM), id="words")

    def on_mount(self) -> None:
        """Ask for an invite."""
        order = Order(lambda node: node.client.invite(InviteCommand()), self._made, self._refused)
        self.app.post_message(order)

    def action_copy(self) -> None:
        """Put the invite into the terminal's clipboard."""
        if self._invite:
            self.app.copy_to_clipboard(self._invite)
            self.notify("copied, if your terminal allows it", markup=False)

    def _made(self, made: Invited) -> None:
        self._invite = made.invite
        drawn = Text.from_ansi(draw_qr(made.invite.upper()))
        rows = drawn.plain.splitlines()
        width, height = self.app.size
        if len(rows) + FRAME <= height and len(rows[0]) + WORDS <= width:
            self.query_one("#code", Static).update(drawn)
        until = end(made.expires, datetime.now().timestamp())
        uses = "as many as come" if made.uses is None else f"{made.uses} others"
        words = Text.assemble(
            ("p2ptrain join ", DIM), (made.invite, GOOD), ("\n\n", ""),
            (f"lets {uses} into {made.swarm} until {until}   ", DIM),
            ("y", "bold"), (" copy", DIM),
        )  # fmt: skip
        self.query_one("#words", Static).update(words)

    def _refused(self, message: str, repair: str) -> None:
        self.query_one("#words", Static).update(said(message, BAD).append(f"\n{repair}", DIM))
