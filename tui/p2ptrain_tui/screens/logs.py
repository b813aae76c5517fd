"""What happened, line by line."""

from typing import ClassVar

from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.widgets import RichLog

from p2ptrain.control.api import Event
from p2ptrain_tui.model import EVENTS_MAX, Story
from p2ptrain_tui.screens import Filtered
from p2ptrain_tui.views.text import LEVELS, line


class Logs(Filtered):
    """The newest line is below; whoever scrolls up stays there."""

    NAME = "logs"
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("l", "level", "Level", tooltip="Leave out what is less important"),
        Binding("f", "follow", "Follow", tooltip="Go to the newest line and stay there"),
        Binding("w", "wrap", "Wrap", show=False, tooltip="Break long lines"),
    ]

    def __init__(self) -> None:
        super().__init__()
        self._level = 1
        self._written = 0
        self._filter = (self._level, self.words)

    def body(self) -> ComposeResult:
        """The lines."""
        yield RichLog(max_lines=EVENTS_MAX, wrap=False, markup=False, highlight=False)

    def on_mount(self) -> None:
        """Let the arrow keys scroll."""
        self.query_one(RichLog).focus()

    def show(self, story: Story) -> None:
        """Write the lines that are new."""
        is_another = story is not self.story
        super().show(story)
        log = self.query_one(RichLog)
        if is_another or self._filter != (self._level, self.words):
            self._filter = (self._level, self.words)
            self._written = 0
            log.clear()
        follows = log.scroll_y >= log.max_scroll_y - 1
        for event in story.events:
            if event.number > self._written and self._wanted(event):
                log.write(line(event), scroll_end=follows)
        self._written = story.events[-1].number if story.events else 0
        log.border_title = f"from {LEVELS[self._level]}"
        log.border_subtitle = "" if follows else "f follow: you look at older lines"

    def action_level(self) -> None:
        """Show from the next level on."""
        self._level = (self._level + 1) % len(LEVELS)
        self.again()

    def action_follow(self) -> None:
        """Go to the end."""
        self.query_one(RichLog).scroll_end(animate=False)

    def action_wrap(self) -> None:
        """Break long lines, or not."""
        log = self.query_one(RichLog)
        log.wrap = not log.wrap
        self._filter = (-1, "")
        self.again()

    def _wanted(self, event: Event) -> bool:
        text = event.text.lower()
        return LEVELS.index(event.level) >= self._level and all(
            word in text for word in self.words.lower().split()
        )
