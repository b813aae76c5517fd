"""What screens and dialogs ask of the node. The program carries it out, beside what is shown."""

from collections.abc import Callable
from typing import Any

from textual.message import Message

from p2ptrain_tui.connection import Node


class Order(Message):
    """Something that is asked of the node; it bubbles up to the program.

    Args:
        call: does it; may take seconds, and may raise ControlError.
        then: takes the answer. Without it, the answer is a sentence that is shown.
        failed: takes a sentence and a repair. Without it, they are shown.
    """

    def __init__(
        self,
        call: Callable[[Node], Any],
        then: Callable[[Any], None] | None = None,
        failed: Callable[[str, str], None] | None = None,
    ) -> None:
        super().__init__()
        self.call = call
        self.then = then
        self.failed = failed
