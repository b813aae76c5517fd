"""The log screen."""

from typing import ClassVar

from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.widgets import RichLog

from p2ptrain.control.api import Event
from p2ptrain.tui.connection import EVENTS_MAX, ViewModel
from p2ptrain.tui.screens.base import FilteredScreen
from p2ptrain.tui.views.common import LEVELS, log_line


class LogsScreen(FilteredScreen):
    """Follows the newest line unless the user has scrolled up."""

    NAME = "logs"
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("l", "level", "Level", tooltip="Change the minimum log level"),
        Binding("f", "follow", "Follow", tooltip="Jump to the newest line and follow it"),
        Binding("w", "wrap", "Wrap", show=False, tooltip="Wrap long lines"),
    ]

    def __init__(self) -> None:
        super().__init__()
        self._level = 1
        self._written = 0
        self._filter = (self._level, self.search)

    def body(self) -> ComposeResult:
        yield RichLog(max_lines=EVENTS_MAX, wrap=False, markup=False, highlight=False)

    def on_mount(self) -> None:
        self.query_one(RichLog).focus()

    def show(self, model: ViewModel) -> None:
        """Append new lines, or rewrite them all after a reconnect or a change of filter."""
        reconnected = model is not self.model
        super().show(model)
        log = self.query_one(RichLog)
        if reconnected or self._filter != (self._level, self.search):
            self._filter = (self._level, self.search)
            self._written = 0
            log.clear()
        follows = log.scroll_y >= log.max_scroll_y - 1
        for event in model.events:
            if event.number > self._written and self._matches(event):
                log.write(log_line(event), scroll_end=follows)
        self._written = model.events[-1].number if model.events else 0
        log.border_title = f"{LEVELS[self._level]} and above"
        log.border_subtitle = "" if follows else "showing older lines; press f to follow"

    def action_level(self) -> None:
        self._level = (self._level + 1) % len(LEVELS)
        self.redraw()

    def action_follow(self) -> None:
        self.query_one(RichLog).scroll_end(animate=False)

    def action_wrap(self) -> None:
        log = self.query_one(RichLog)
        log.wrap = not log.wrap
        self._filter = (-1, "")
        self.redraw()

    def _matches(self, event: Event) -> bool:
        text = event.text.lower()
        return LEVELS.index(event.level) >= self._level and all(
            term in text for term in self.search.lower().split()
        )
