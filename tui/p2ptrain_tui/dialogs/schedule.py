"""The hours of a week in which work is allowed, to be marked with keys or with the mouse.

How long to pause: some minutes, until an hour, or until somebody says so.
"""

import json
import tomllib
from collections.abc import Callable
from datetime import datetime
from typing import ClassVar

from rich.text import Text
from textual import events
from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.message import Message
from textual.widget import Widget
from textual.widgets import Static

from p2ptrain.control.formatting import seconds_until
from p2ptrain.control.schedule import DAY_H, DAYS, WEEK_H, Hours, marked, written
from p2ptrain_tui.actions import Order
from p2ptrain_tui.dialogs import Choice, Dialog, Line
from p2ptrain_tui.theme import DIM, FAINT, GOOD


def pause_menu() -> Choice:
    """Ask how long to pause."""
    return Choice(
        "pause",
        [
            ("for 15 minutes", pause(15 * 60)),
            ("for 1 hour", pause(3600)),
            ("for 3 hours", pause(3 * 3600)),
            ("until a time …", Line("pause until", "22:00", _until, "hours and minutes, as on your clock")),
            ("until I go on", pause(None)),
        ],
    )


def pause(seconds: float | None) -> Order:
    """Stop the work for so long, or until somebody resumes it."""
    return Order(lambda node: node.client.pause(seconds=seconds))


def _until(text: str) -> Order | str:
    try:
        return pause(seconds_until(text, datetime.now()))
    except ValueError:
        return f"`{text}` is no time; write it like 22:00"


LABEL = 4
CELL = 2
"""Columns of a day's name, and of an hour."""

KEYS = {"space": "mark", "a": "every day alike", "enter": "save"}


class Week(Dialog):
    """Saves what is marked.

    Args:
        value: the hours as the settings' file has them: a list of TOML.
        save: makes the order that changes the setting.
    """

    TITLE = "when may it work?"
    BINDINGS: ClassVar[list[BindingType]] = [Binding("enter", "save", "Save")]

    def __init__(self, value: str, save: Callable[[str], Order]) -> None:
        super().__init__()
        self._marks = marked([Hours.read(text) for text in tomllib.loads(f"hours = {value}")["hours"]])
        self._save = save

    def body(self) -> ComposeResult:
        """The week, and below it its hours in words, and the keys."""
        yield Grid(self._marks)
        yield Static(id="words")
        keys = [part for key, word in KEYS.items() for part in ((key, "bold"), (f" {word}   ", DIM))]
        yield Static(Text.assemble("\n", *keys))

    def on_mount(self) -> None:
        """Let the arrow keys move."""
        self.query_one(Grid).focus()
        self.on_grid_changed()

    def on_grid_changed(self) -> None:
        """Say what is marked."""
        words = ", ".join(written(self._marks)) or "always"
        self.query_one("#words", Static).update(Text(words if self._marks else "never: `p` pauses as well"))

    def action_save(self) -> None:
        """Write it into the settings' file."""
        if self._marks:
            self.app.post_message(self._save(json.dumps(written(self._marks))))
            self.dismiss()


class Grid(Widget, can_focus=True):
    """A row a day, a place an hour. Args: marks: hours of the week; changed here."""

    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("up,k", f"move({-DAY_H})"),
        Binding("down,j", f"move({DAY_H})"),
        Binding("left,h", "move(-1)"),
        Binding("right,l", "move(1)"),
        Binding("space", "mark"),
        Binding("a", "repeat"),
    ]
    DEFAULT_CSS = f"Grid {{ width: {LABEL + CELL * DAY_H}; height: {len(DAYS) + 1}; }}"

    class Changed(Message):
        """Other hours are marked."""

    def __init__(self, marks: set[int]) -> None:
        super().__init__()
        self._marks = marks
        self._at = 0
        self._paints: bool | None = None

    def render(self) -> Text:
        """Draw the hours, and the one that keys would change."""
        clock = "".join(f"{hour:<{6 * CELL}}" for hour in range(0, DAY_H, 6))
        rows = [Text(" " * LABEL + clock, DIM)]
        for day, name in enumerate(DAYS):
            row = Text(f"{name[:3]:<{LABEL}}", DIM)
            for hour in range(day * DAY_H, (day + 1) * DAY_H):
                sign, tone = ("●", GOOD) if hour in self._marks else ("·", FAINT)
                row.append(f"{sign} ", f"{tone} reverse" if hour == self._at else tone)
            rows.append(row)
        return Text("\n").join(rows)

    def action_move(self, by: int) -> None:
        """Go to another hour; beyond an edge, to the other side."""
        self._at = (self._at + by) % WEEK_H
        self.refresh()

    def action_mark(self) -> None:
        """Mark the hour, or not any more, and go on to the next."""
        self._paint(self._at, marks=self._at not in self._marks)
        self.action_move(1)

    def action_repeat(self) -> None:
        """Give every day the hours of this one."""
        day = self._at // DAY_H * DAY_H
        for hour in range(WEEK_H):
            self._paint(hour, marks=day + hour % DAY_H in self._marks)

    def on_mouse_down(self, event: events.MouseDown) -> None:
        """Begin to mark, or to take marks away."""
        hour = self._hour(event)
        if hour is not None:
            self._paints = hour not in self._marks
            self.capture_mouse()
            self.on_mouse_move(event)

    def on_mouse_move(self, event: events.MouseEvent) -> None:
        """Go on with it while the button is held."""
        hour = self._hour(event)
        if self._paints is not None and hour is not None:
            self._at = hour
            self._paint(hour, marks=self._paints)

    def on_mouse_up(self) -> None:
        """End it."""
        self._paints = None
        self.release_mouse()

    def _hour(self, event: events.MouseEvent) -> int | None:
        day, hour = event.y - 1, (event.x - LABEL) // CELL
        return day * DAY_H + hour if 0 <= day < len(DAYS) and 0 <= hour < DAY_H else None

    def _paint(self, hour: int, *, marks: bool) -> None:
        if marks:
            self._marks.add(hour)
        else:
            self._marks.discard(hour)
        self.refresh()
        self.post_message(self.Changed())
