"""The dialog base class, and generic dialogs for confirmation, text input, choices and key help."""

from collections.abc import Callable, Sequence
from typing import ClassVar

from rich.text import Text
from textual import events
from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.containers import VerticalScroll
from textual.screen import ModalScreen
from textual.widgets import Input, OptionList, Static

from p2ptrain_tui.connection import DaemonCall
from p2ptrain_tui.theme import BAD, DIM, GOOD
from p2ptrain_tui.views.text import lines, safe_text
from p2ptrain_tui.widgets import Shortcut

MARGIN = 12
NAVIGATION_KEYS = (
    ("1 … 6", "screens"),
    ("tab", "next panel"),
    ("↑ ↓ j k", "move"),
    ("ctrl+p", "find a command"),
)


def key_hints(labels: dict[str, str]) -> Static:
    """Return a line of keys and their labels, with a blank line above it."""
    hints = (Text.assemble((key, "bold"), (f" {label}", DIM)) for key, label in labels.items())
    return Static(Text("\n") + Text("   ").join(hints))


class Dialog(ModalScreen[None]):
    """A box above the screen, which Escape closes. Subclasses implement `body`."""

    TITLE = ""
    HINT = "esc close"
    BINDINGS: ClassVar[list[BindingType]] = [Binding("escape,q", "close", "Close")]

    def compose(self) -> ComposeResult:
        with VerticalScroll(id="box", can_focus=False) as box:
            box.border_title = self.title or ""
            box.border_subtitle = self.HINT
            yield from self.body()

    def body(self) -> ComposeResult:
        raise NotImplementedError

    def show(self, text: Text) -> None:
        """Replace the content of the `#text` widget."""
        self.query_one("#text", Static).update(text)

    def show_error(self, message: str, hint: str) -> None:
        rows = [safe_text(row, BAD) for row in message.splitlines()]
        self.show(Text("\n").join(rows + [safe_text(row, DIM) for row in hint.splitlines()]))

    def action_close(self) -> None:
        self.dismiss()


class ConfirmDialog(Dialog):
    """Asks a yes-or-no question, and posts the request on `y`."""

    BINDINGS: ClassVar[list[BindingType]] = [Binding("y", "yes", "Yes"), Binding("n", "close", "No")]

    def __init__(self, question: str, consequence: Text, request: DaemonCall) -> None:
        super().__init__()
        self.title = question
        self._consequence = consequence
        self._request = request

    def body(self) -> ComposeResult:
        yield Static(self._consequence)
        yield key_hints({"y": "yes", "n": "no"})

    def action_yes(self) -> None:
        self.app.post_message(self._request)
        self.dismiss()


class PasteInput(Input):
    """Keeps every line of a paste, such as a whole invitation. Textual keeps only the first."""

    def on_paste(self, event: events.Paste) -> None:
        event.text = " ".join(event.text.splitlines())


class InputDialog(Dialog):
    """Asks for a line of text, which `make` turns into a request or an error message."""

    BINDINGS: ClassVar[list[BindingType]] = [Binding("escape", "close", "Close")]

    def __init__(
        self, question: str, value: str, make: Callable[[str], DaemonCall | str], hint: str = ""
    ) -> None:
        super().__init__()
        self.title = question
        self._value = value
        self._make = make
        self._hint = hint

    def body(self) -> ComposeResult:
        yield PasteInput(self._value, compact=True)
        yield Static(Text(self._hint, DIM), id="text")

    def on_mount(self) -> None:
        self.query_one(Input).focus()

    def on_input_submitted(self, event: Input.Submitted) -> None:
        result = self._make(event.value.strip())
        if isinstance(result, str):
            self.show(Text(result))
            return
        self.app.post_message(result)
        self.dismiss()


class ChoiceDialog(Dialog):
    """A numbered menu. Each option posts a request or opens another dialog."""

    def __init__(self, question: str, options: Sequence[tuple[str, DaemonCall | Dialog]]) -> None:
        super().__init__()
        self.title = question
        self._options = options

    def body(self) -> ComposeResult:
        rows = [Text.assemble((f"{number} ", DIM), text) for number, (text, _) in enumerate(self._options, 1)]
        yield OptionList(*rows, compact=True)

    def on_mount(self) -> None:
        self.query_one(OptionList).focus()

    def on_option_list_option_selected(self, event: OptionList.OptionSelected) -> None:
        self._choose(event.option_index)

    def on_key(self, event: events.Key) -> None:
        if event.key.isdecimal() and 0 < int(event.key) <= len(self._options):
            event.stop()
            self._choose(int(event.key) - 1)

    def _choose(self, number: int) -> None:
        _, selected = self._options[number]
        self.dismiss()
        if isinstance(selected, DaemonCall):
            self.app.post_message(selected)
        else:
            self.app.push_screen(selected)


class KeysDialog(Dialog):
    """Lists the shortcuts of the screen below."""

    TITLE = "keys"

    def __init__(self, shortcuts: list[Shortcut]) -> None:
        super().__init__()
        self._shortcuts = shortcuts

    def body(self) -> ComposeResult:
        rows = [_row(*shortcut) for shortcut in (*self._shortcuts, *NAVIGATION_KEYS)]
        yield Static(lines(*rows, width=self.app.size.width - MARGIN))


def _row(key: str, label: str, _: str = "", more: str = "") -> Text:
    return Text.assemble((f"{key:>8}  ", GOOD), f"{label:<{0 if not more else 12}}", (more, DIM))
