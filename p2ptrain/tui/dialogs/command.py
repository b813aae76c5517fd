"""Shows a command's output, and asks its questions below that, where they are always in sight."""

import asyncio
import re
import textwrap
from typing import ClassVar

from rich.text import Text
from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.containers import VerticalScroll
from textual.widgets import Input, Static

from p2ptrain.tui.dialogs.common import Dialog
from p2ptrain.tui.theme import BAD, DIM, GOOD
from p2ptrain.tui.views.common import safe_text

YES_OR_NO = re.compile(r" \[y/n\]:$", re.IGNORECASE)
LABEL = re.compile(r"( {2}\S.{0,11} {2,}| *)")
"""Commands print a label and a value on a line. The value keeps its indent when it wraps."""

WIDTH_MAX = 130
FRAME_COLUMNS = 6
FRAME_ROWS = 3


class CommandDialog(Dialog):
    """Closing it declines the question. A command that has had its yes runs on.

    was_declined: the user has not agreed, so the command's failure is no news.
    """

    AUTO_FOCUS = ""
    BINDINGS: ClassVar[list[BindingType]] = [Binding("y", "yes", "Yes"), Binding("n", "close", "No")]

    def __init__(self, title: str) -> None:
        super().__init__()
        self.title = title
        self.was_declined = False
        self._answer: asyncio.Future[str | None] | None = None
        self.is_closed = False

    def body(self) -> ComposeResult:
        with VerticalScroll(id="output", can_focus=False):
            yield Static(Text("working …", DIM), id="text")
        yield Static(id="question")
        yield Input(compact=True)

    async def ask(self, output: str) -> str | None:
        answer = None
        if not self.is_closed:
            terms, _, question = output.rpartition("\n")
            self._show(terms, question)
            self._answer = asyncio.get_running_loop().create_future()
            answer = await self._answer
        self.was_declined = answer is None
        return answer

    def show_result(self, output: str, *, has_failed: bool = False) -> None:
        self._show(output, style=BAD if has_failed else "")

    def _show(self, output: str, question: str = "", style: str = "") -> None:
        width = min(self.app.size.width, WIDTH_MAX) - FRAME_COLUMNS
        rows = [row for line in output.splitlines() for row in _wrapped(line, width)]
        self.show(Text("\n").join(safe_text(row, style) for row in rows))
        is_typed = bool(question) and not YES_OR_NO.search(question)
        asked = safe_text(YES_OR_NO.sub("", question), "bold")
        asked.append("   y yes   n no" if question and not is_typed else "", GOOD)
        room = self.app.size.height - FRAME_ROWS - is_typed - len(_wrapped(asked.plain, width))
        self.query_one("#output").styles.max_height = room
        self.query_one("#output").scroll_home(animate=False)
        more = f"↓ {len(rows) - room} more lines   " if len(rows) > room else ""
        self.query_one("#box").border_subtitle = more + self.HINT
        self.query_one("#question", Static).update(asked)
        field = self.query_one(Input)
        field.display = is_typed
        field.clear()
        self.set_focus(field if is_typed else None)

    def _reply(self, answer: str) -> None:
        if self._answer is not None and not self._answer.done():
            self._answer.set_result(answer)
            self._show("working …", style=DIM)

    def action_yes(self) -> None:
        if not self.query_one(Input).display:
            self._reply("y")

    def on_input_submitted(self, event: Input.Submitted) -> None:
        self._reply(event.value)

    def on_unmount(self) -> None:
        self.is_closed = True
        if self._answer is not None and not self._answer.done():
            self._answer.set_result(None)


def _wrapped(line: str, width: int) -> list[str]:
    label = LABEL.match(line)
    indent = " " * min(width // 3, label.end() if label else 0)
    return textwrap.wrap(line, width, subsequent_indent=indent, break_on_hyphens=False) or [""]
