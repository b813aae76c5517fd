"""All keys that work on a screen.

Questions before something happens: yes or no, or a line to type.

A framed box above the screen.

What opens above a screen, and closes again with escape.
"""

from collections.abc import Callable, Sequence
from typing import ClassVar

from rich.text import Text
from textual import events
from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.containers import VerticalScroll
from textual.screen import ModalScreen
from textual.widgets import Input, OptionList, Static

from p2ptrain_tui.actions import Order
from p2ptrain_tui.theme import DIM, GOOD
from p2ptrain_tui.views.text import lines
from p2ptrain_tui.widgets import Link


class Dialog(ModalScreen[None]):
    """Escape closes it."""

    TITLE = ""
    HINT = "esc close"
    BINDINGS: ClassVar[list[BindingType]] = [Binding("escape,q", "close", "Close")]

    def compose(self) -> ComposeResult:
        """Frame what the dialog holds."""
        with VerticalScroll(id="box", can_focus=False) as box:
            box.border_title = self.title or ""
            box.border_subtitle = self.HINT
            yield from self.body()

    def body(self) -> ComposeResult:
        """Return what stands in the box."""
        raise NotImplementedError

    def action_close(self) -> None:
        """Go back to the screen."""
        self.dismiss()


class Confirm(Dialog):
    """Does something when `y` is pressed.

    Args:
        question: stands in the frame.
        consequence: what comes of a yes.
        order: is given then.
    """

    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("y", "yes", "Yes"),
        Binding("n", "close", "No"),
    ]

    def __init__(self, question: str, consequence: Text, order: Order) -> None:
        super().__init__()
        self.title = question
        self._consequence = consequence
        self._order = order

    def body(self) -> ComposeResult:
        """The consequence, and the keys."""
        yield Static(self._consequence)
        yield Static(Text.assemble(("\ny", "bold"), (" yes   ", DIM), ("n", "bold"), (" no", DIM)))

    def action_yes(self) -> None:
        """Do it."""
        self.app.post_message(self._order)
        self.dismiss()


class Line(Dialog):
    """Does something with a line that was typed; the order comes from what `make` returns, or a complaint."""

    BINDINGS: ClassVar[list[BindingType]] = [Binding("escape", "close", "Close")]

    def __init__(self, question: str, value: str, make: Callable[[str], Order | str], hint: str = "") -> None:
        super().__init__()
        self.title = question
        self._value = value
        self._make = make
        self._hint = hint

    def body(self) -> ComposeResult:
        """The line, and a word of help below it."""
        yield Input(self._value, compact=True)
        yield Static(Text(self._hint, DIM), id="hint")

    def on_mount(self) -> None:
        """Let the keys go into the line."""
        self.query_one(Input).focus()

    def on_input_submitted(self, event: Input.Submitted) -> None:
        """Do it, or say what is wrong with the line."""
        made = self._make(event.value.strip())
        if isinstance(made, str):
            self.query_one("#hint", Static).update(Text(made))
            return
        self.app.post_message(made)
        self.dismiss()


class Choice(Dialog):
    """Does something with one of a few answers: (what it says, its order or the next dialog)."""

    def __init__(self, question: str, answers: Sequence[tuple[str, Order | Dialog]]) -> None:
        super().__init__()
        self.title = question
        self._answers = answers

    def body(self) -> ComposeResult:
        """The answers, each with its number."""
        rows = [Text.assemble((f"{number} ", DIM), text) for number, (text, _) in enumerate(self._answers, 1)]
        yield OptionList(*rows, compact=True)

    def on_mount(self) -> None:
        """Let the arrow keys choose."""
        self.query_one(OptionList).focus()

    def on_option_list_option_selected(self, event: OptionList.OptionSelected) -> None:
        """Do it."""
        self._choose(event.option_index)

    def on_key(self, event: events.Key) -> None:
        """Let a digit choose."""
        if event.key.isdecimal() and 0 < int(event.key) <= len(self._answers):
            event.stop()
            self._choose(int(event.key) - 1)

    def _choose(self, number: int) -> None:
        _, chosen = self._answers[number]
        self.dismiss()
        if isinstance(chosen, Order):
            self.app.post_message(chosen)
        else:
            self.app.push_screen(chosen)


MARGIN = 12
"""Columns beside the words."""

ALWAYS = (
    ("1 … 6", "screens"),
    ("tab", "the next panel"),
    ("↑ ↓ j k", "move"),
    ("ctrl+p", "find a command"),
)


class AllKeys(Dialog):
    """Args: links: what works on the screen below."""

    TITLE = "keys"

    def __init__(self, links: list[Link]) -> None:
        super().__init__()
        self._links = links

    def body(self) -> ComposeResult:
        """A row for each key."""
        rows = [_row(*link) for link in self._links] + [_row(key, word) for key, word in ALWAYS]
        yield Static(lines(*rows, width=self.app.size.width - MARGIN))


def _row(key: str, word: str, _: str = "", more: str = "") -> Text:
    return Text.assemble((f"{key:>8}  ", GOOD), f"{word:<{0 if not more else 12}}", (more, DIM))
