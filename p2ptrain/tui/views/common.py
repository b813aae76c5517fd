"""Pure functions that render the view model as Rich text. This module has the helpers and the events.

A panel's function takes the model, a width and a height in cells, and returns text that fits.
"""

import textwrap
from collections.abc import Iterable, Sequence
from datetime import datetime
from itertools import groupby

from rich.console import Console
from rich.text import Text

from p2ptrain.control.api import Event
from p2ptrain.display import names
from p2ptrain.display.formatting import clock
from p2ptrain.protocol.types import clean
from p2ptrain.tui.connection import ViewModel
from p2ptrain.tui.theme import BAD, DIM, WARN

LINE_CHARS_MAX = 1000
LABEL_WIDTH = 10

WORD_CELLS_MAX = 16
"""A longer word, such as an address, is cut in the middle rather than left out."""

_WRAPPER = Console()
"""Rich needs one to wrap. It prints nothing."""

STYLES = {"debug": DIM, "info": "", "warning": WARN, "error": BAD}
SYMBOLS = {"debug": " ", "info": " ", "warning": "▲", "error": "✖"}
LEVELS = tuple(STYLES)

ROUTINE_EVENTS = ("exchange_failed", "refused", "saved", "shared", "members_expired")
"""These events are too frequent or too technical for the overview."""

EXCHANGE_EVENTS = (
    "averaged", "moved", "chain_begun", "chain_met", "chain_broken", "joined", "round", "applied",
    "pulled", "caught_up", "adopted", "checked",
)  # fmt: skip
"""These events are summarised without their figures, which remain in the log."""


def safe_text(text: str, style: str = "", chars_max: int = LINE_CHARS_MAX) -> Text:
    """Wrap an untrusted string, removing control characters and never parsing markup."""
    return Text().append(clean(text, chars_max), style)


def truncated(text: Text, width: int) -> Text:
    """Cut a text that is too wide after its last whole word."""
    short = text.copy()
    short.truncate(max(0, width), overflow="ellipsis")
    if short.plain == text.plain:
        return short
    kept = text.plain[: len(short.plain)].rpartition(" ")[0].rstrip()
    if not kept or len(short.plain) - len(kept) > WORD_CELLS_MAX:
        return short
    return short[: len(kept)].append("…", DIM)


def hanging(head: Text, text: Text, width: int) -> list[Text]:
    """Wrap a text at words, to the right of its head."""
    rows = text.wrap(_WRAPPER, max(10, width - head.cell_len), overflow="fold")
    for row in rows:
        row.rstrip()
    return [Text.assemble(" " * head.cell_len if at else head, row) for at, row in enumerate(rows)]


def newest(entries: Sequence[tuple[Text, Text]], width: int, height: int) -> Text:
    """Stack as many of the last (head, text) entries as fit whole."""
    rows: list[Text] = []
    for head, text in reversed(entries):
        more = hanging(head, text, width)
        if rows and len(rows) + len(more) > height:
            break
        rows[:0] = more
    return lines(*rows[:height], width=width)


def lines(*rows: Text, width: int) -> Text:
    """Stack rows, truncating each to `width`."""
    return Text("\n", no_wrap=True).join(truncated(row, width) for row in rows)


def fit(pieces: list[tuple[int, Text]], width: int, gap: str = "   ") -> Text:
    """Join (rank, text) pieces in order, dropping the highest ranks until the rest fit."""
    kept = list(pieces)
    while len(kept) > 1 and sum(piece.cell_len + len(gap) for _, piece in kept) - len(gap) > width:
        kept.remove(max(kept, key=lambda piece: piece[0]))
    return truncated(Text(gap).join(piece for _, piece in kept), width)


def with_names(text: str, model: ViewModel) -> str:
    """Replace short peer ids with names."""
    return names.with_names(text, model.names.get)


def count(number: float) -> str:
    return f"{number:,.0f}"


def end_time(moment: str, now: float) -> str:
    """Format an ISO 8601 end time as local time. `now` is Unix time."""
    try:
        at = datetime.fromisoformat(moment).astimezone()
    except ValueError:
        return clean(moment)
    return clock(at, datetime.fromtimestamp(now).astimezone())


def time_of(seconds: float) -> str:
    """Format Unix time as a local time of day."""
    return f"{datetime.fromtimestamp(seconds).astimezone():%H:%M:%S}"


def labelled(label: str, value: Text | str) -> Text:
    return Text().append(f"{label:<{LABEL_WIDTH}}", DIM).append(value)


def paragraph(label: str, message: str, width: int) -> list[Text]:
    """Return a labelled value, wrapped over several rows."""
    rows = textwrap.wrap(clean(message, LINE_CHARS_MAX), max(10, width - LABEL_WIDTH))
    return [labelled("" if number else label, row) for number, row in enumerate(rows)]


def recent_events(model: ViewModel, width: int, height: int) -> Text:
    """Show the latest events, newest last, collapsing repeats."""
    listed = filter(_is_for_people, model.events)
    entries = []
    for is_exchange, group in groupby(listed, key=lambda event: event.name in EXCHANGE_EVENTS):
        for message, times in tally(group) if is_exchange else ((event.text, [event]) for event in group):
            last = times[-1]
            style = "" if is_exchange else STYLES[last.level]
            text = safe_text(with_names(message, model), style).append(repeat_count(times), DIM)
            entries.append((dated(last.time, SYMBOLS[last.level], style), text))
    return newest(entries, width, height)


def dated(time: float, symbol: str, style: str) -> Text:
    return Text.assemble((f"{time_of(time)[:5]} ", DIM), (f"{symbol} ", style))


def _is_for_people(event: Event) -> bool:
    """Return whether to show an event.

    Lines without a name are the daemon's housekeeping, unless they warn.
    """
    if not event.name:
        return event.level in ("warning", "error")
    return event.name not in ROUTINE_EVENTS and (event.level != "debug" or event.name in EXCHANGE_EVENTS)


def tally(events: Iterable[Event]) -> list[tuple[str, list[Event]]]:
    """Group events by their text without figures. The most recent group comes last."""
    found: dict[str, list[Event]] = {}
    for event in events:
        found.setdefault(event.text.partition(":")[0], []).append(event)
    return sorted(found.items(), key=lambda one: one[1][-1].number)


def repeat_count(times: Sequence[object]) -> str:
    return f" ×{len(times)}" if len(times) > 1 else ""


def log_line(event: Event) -> Text:
    style = STYLES[event.level]
    text = Text().append(f"{time_of(event.time)} ", DIM).append(f"{SYMBOLS[event.level]} ", style)
    return text.append_text(safe_text(event.text, style))
