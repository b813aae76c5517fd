"""The screen on which the user prompts a language model, while the run goes on above it."""

import asyncio

from rich.text import Text
from textual.app import ComposeResult
from textual.containers import VerticalScroll
from textual.widgets import Input, Static

from p2ptrain.control.api import Status
from p2ptrain.display import scores
from p2ptrain.protocol.errors import ControlError
from p2ptrain.protocol.types import TURN
from p2ptrain.tui.connection import Node
from p2ptrain.tui.dialogs.common import PasteInput
from p2ptrain.tui.screens.base import BaseScreen
from p2ptrain.tui.theme import BAD, DIM, GOOD
from p2ptrain.tui.views.common import safe_text

WELCOME = "Chat models reply; other models continue your text. /clear starts over."

PROMPT_CHARS_MAX = 2000
CONTEXT_CHARS_MAX = 8000
"""Older turns are left out, so that the request fits a command line and the daemon's limit."""

ROWS_MAX = 500


class ChatScreen(BaseScreen):
    NAME = "chat"
    AUTO_FOCUS = "Input"

    def __init__(self, node: Node | None) -> None:
        super().__init__()
        self._node = node
        self._turns: list[str] = []
        self._rows = [Text(WELCOME, DIM)]
        self._is_waiting = False

    def body(self) -> ComposeResult:
        with VerticalScroll(id="chat") as box:
            box.border_title = "try the model"
            box.border_subtitle = "esc back"
            yield Static(self._rows[0], id="turns")
        yield PasteInput(placeholder="type a prompt, then Enter", compact=True)

    async def action_back(self) -> None:
        await self.app.run_action("go('overview')")

    def on_input_submitted(self, event: Input.Submitted) -> None:
        prompt = event.value.replace(TURN, "").replace("\0", "").strip()
        if not prompt or self._is_waiting or self.model is None:
            return
        if len(prompt) > PROMPT_CHARS_MAX:
            self._add(f"a prompt has at most {PROMPT_CHARS_MAX:,} characters here; see `p2ptrain try`", BAD)
            return
        event.input.clear()
        if prompt == "/clear":
            self._turns, self._rows = [], []
            self._add(WELCOME, DIM)
            return
        self._is_waiting = True
        self._add(f"\n> {prompt}", GOOD)
        self.run_worker(self._reply(prompt, self.model.status))

    async def _reply(self, prompt: str, status: Status) -> None:
        while self._turns and sum(map(len, (*self._turns, prompt))) > CONTEXT_CHARS_MAX:
            del self._turns[:2]
        try:
            text, style = await self._sample(TURN + TURN.join([*self._turns, prompt]), status), ""
            self._turns += [prompt, text]
        except ControlError as error:
            text, style = f"{error.message}\n{error.hint}", BAD
        self._is_waiting = False
        self._add(text, style)

    async def _sample(self, turns: str, status: Status) -> str:
        """Ask the trainer. If none is running, or it lacks the result, `try` loads the model instead."""
        node = self._node
        if node is None:
            raise ControlError("this is a recording")
        if scores.can_sample_result(status):
            return (await asyncio.to_thread(node.client.sample, turns)).text
        return await asyncio.to_thread(node.command, "try", "-q", "--", status.swarm.id, turns)

    def _add(self, text: str, style: str) -> None:
        self._rows += [safe_text(row, style, CONTEXT_CHARS_MAX) for row in text.splitlines()]
        del self._rows[:-ROWS_MAX]
        waiting = [Text("the model is writing …", DIM)] if self._is_waiting else []
        self.query_one("#turns", Static).update(Text("\n").join([*self._rows, *waiting]))
        self.query_one("#chat").scroll_end(animate=False)
