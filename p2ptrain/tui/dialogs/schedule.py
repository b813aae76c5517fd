"""Dialogs for pausing and for editing the weekly schedule."""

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

from p2ptrain.control.schedule import DAY_H, DAYS, WEEK_H, Hours, from_week_hours, to_week_hours
from p2ptrain.display.formatting import seconds_until
from p2ptrain.tui.connection import DaemonCall
from p2ptrain.tui.dialogs.common import ChoiceDialog, Dialog, InputDialog, key_hints
from p2ptrain.tui.theme import DIM, FAINT, GOOD

LABEL_WIDTH, CELL_WIDTH = 4, 2


def pause_menu() -> ChoiceDialog:
    return ChoiceDialog(
        "pause",
        [
            ("for 15 minutes", pause(15 * 60)),
            ("for 1 hour", pause(3600)),
            ("for 3 hours", pause(3 * 3600)),
            ("until a time …", InputDialog("pause until", "22:00", _until, "local time, in 24-hour format")),
            ("until I resume", pause(None)),
        ],
    )


def pause(seconds: float | None) -> DaemonCall:
    return DaemonCall(lambda node: node.client.pause(seconds=seconds))


def _until(text: str) -> DaemonCall | str:
    try:
        return pause(seconds_until(text, datetime.now()))
    except ValueError:
        return f"`{text}` is not a time; use the form 22:00"


class ScheduleDialog(Dialog):
    """Edits the schedule, given as a TOML list. `save` builds the request that stores it."""

    TITLE = "training hours"
    BINDINGS: ClassVar[list[BindingType]] = [Binding("enter", "save", "Save")]

    def __init__(self, value: str, save: Callable[[str], DaemonCall]) -> None:
        super().__init__()
        self._marks = to_week_hours([Hours.read(text) for text in tomllib.loads(f"hours = {value}")["hours"]])
        self._save = save

    def body(self) -> ComposeResult:
        yield WeekGrid(self._marks)
        yield Static(id="text")
        yield key_hints({"space": "toggle", "a": "copy to all days", "enter": "save"})

    def on_mount(self) -> None:
        self.query_one(WeekGrid).focus()
        self.on_week_grid_changed()

    def on_week_grid_changed(self) -> None:
        text = ", ".join(from_week_hours(self._marks)) or "always"
        self.show(Text(text if self._marks else "never: pause with `p` instead"))

    def action_save(self) -> None:
        if self._marks:
            self.app.post_message(self._save(json.dumps(from_week_hours(self._marks))))
            self.dismiss()


class WeekGrid(Widget, can_focus=True):
    """A grid with one row per day and one cell per hour. It edits `marks` in place."""

    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("up,k", f"move({-DAY_H})"),
        Binding("down,j", f"move({DAY_H})"),
        Binding("left,h", "move(-1)"),
        Binding("right,l", "move(1)"),
        Binding("space", "mark"),
        Binding("a", "repeat"),
    ]
    DEFAULT_CSS = f"WeekGrid {{ width: {LABEL_WIDTH + CELL_WIDTH * DAY_H}; height: {len(DAYS) + 1}; }}"

    class Changed(Message):
        """The selection has changed."""

    def __init__(self, marks: set[int]) -> None:
        super().__init__()
        self._marks = marks
        self._cursor = 0
        self._paints: bool | None = None

    def render(self) -> Text:
        clock = "".join(f"{hour:<{6 * CELL_WIDTH}}" for hour in range(0, DAY_H, 6))
        rows = [Text(" " * LABEL_WIDTH + clock, DIM)]
        for day, name in enumerate(DAYS):
            row = Text(f"{name[:3]:<{LABEL_WIDTH}}", DIM)
            for hour in range(day * DAY_H, (day + 1) * DAY_H):
                symbol, style = ("●", GOOD) if hour in self._marks else ("·", FAINT)
                row.append(f"{symbol} ", f"{style} reverse" if hour == self._cursor else style)
            rows.append(row)
        return Text("\n").join(rows)

    def action_move(self, by: int) -> None:
        self._cursor = (self._cursor + by) % WEEK_H
        self.refresh()

    def action_mark(self) -> None:
        self._paint(self._cursor, marks=self._cursor not in self._marks)
        self.action_move(1)

    def action_repeat(self) -> None:
        """Copy the current day's hours to every day."""
        day = self._cursor // DAY_H * DAY_H
        for hour in range(WEEK_H):
            self._paint(hour, marks=day + hour % DAY_H in self._marks)

    def on_mouse_down(self, event: events.MouseDown) -> None:
        """Start a drag. The first cell decides whether it selects or clears."""
        hour = self._hour(event)
        if hour is not None:
            self._paints = hour not in self._marks
            self.capture_mouse()
            self.on_mouse_move(event)

    def on_mouse_move(self, event: events.MouseEvent) -> None:
        hour = self._hour(event)
        if self._paints is not None and hour is not None:
            self._cursor = hour
            self._paint(hour, marks=self._paints)

    def on_mouse_up(self) -> None:
        self._paints = None
        self.release_mouse()

    def _hour(self, event: events.MouseEvent) -> int | None:
        day, hour = event.y - 1, (event.x - LABEL_WIDTH) // CELL_WIDTH
        return day * DAY_H + hour if 0 <= day < len(DAYS) and 0 <= hour < DAY_H else None

    def _paint(self, hour: int, *, marks: bool) -> None:
        if marks:
            self._marks.add(hour)
        else:
            self._marks.discard(hour)
        self.refresh()
        self.post_message(self.Changed())
