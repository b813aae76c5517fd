"""What happened, as lines that people understand.

Words of peers and of the daemon, as texts that cannot do harm; moments as clocks show them.
"""

import re
import textwrap
from collections.abc import Iterable, Sequence
from datetime import datetime
from itertools import groupby

from rich.text import Text

from p2ptrain.control.api import Event
from p2ptrain.control.formatting import clock
from p2ptrain.protocol.types import clean
from p2ptrain_tui.model import Story
from p2ptrain_tui.theme import BAD, DIM, WARN

LINE_CHARS_MAX = 1000
LABEL_WIDTH = 10

PEER = re.compile(r"\b[a-z2-7]{8}\b")


def said(text: str, tone: str = "", chars_max: int = LINE_CHARS_MAX) -> Text:
    """Make a text of words from elsewhere: never markup, no control characters."""
    return Text().append(clean(text, chars_max), tone)


def cut(text: Text, width: int) -> Text:
    """Shorten a line to the room that there is, with a sign that something is missing."""
    short = text.copy()
    short.truncate(max(0, width), overflow="ellipsis")
    return short


def lines(*rows: Text, width: int) -> Text:
    """Put rows below each other, none longer than there is room."""
    return Text("\n", no_wrap=True).join(cut(row, width) for row in rows)


def fit(pieces: list[tuple[int, Text]], width: int, gap: str = "   ") -> Text:
    """Join the pieces that have room, in their order; the lowest numbers stay longest."""
    kept = list(pieces)
    while len(kept) > 1 and sum(piece.cell_len + len(gap) for _, piece in kept) - len(gap) > width:
        kept.remove(max(kept, key=lambda piece: piece[0]))
    return cut(Text(gap).join(piece for _, piece in kept), width)


def named(text: str, story: Story) -> str:
    """Put names in the place of the eight letters by which the daemon knows its peers."""
    return PEER.sub(lambda found: story.names.get(found[0], found[0]), text)


def count(number: float) -> str:
    """Write a large number so that it can be read."""
    return f"{number:,.0f}"


def end(moment: str, now: float) -> str:
    """Write when something ends: UTC, ISO 8601; seconds since 1970."""
    try:
        at = datetime.fromisoformat(moment).astimezone()
    except ValueError:
        return clean(moment)
    return clock(at, datetime.fromtimestamp(now).astimezone())


def time_of(seconds: float) -> str:
    """Write seconds since 1970 as the clock on the wall shows them."""
    return f"{datetime.fromtimestamp(seconds).astimezone():%H:%M:%S}"


def labelled(label: str, value: Text | str) -> Text:
    """Write a row: what it is, and what it is now."""
    return Text().append(f"{label:<{LABEL_WIDTH}}", DIM).append(value)


def paragraph(label: str, words: str, width: int) -> list[Text]:
    """Write the same with a value that may need several rows."""
    rows = textwrap.wrap(clean(words, LINE_CHARS_MAX), max(10, width - LABEL_WIDTH))
    return [labelled("" if number else label, row) for number, row in enumerate(rows)]


TONES = {"debug": DIM, "info": "", "warning": WARN, "error": BAD}
SIGNS = {"debug": " ", "info": " ", "warning": "▲", "error": "✖"}
LEVELS = tuple(TONES)

INNER = ("exchange_failed", "refused", "saved")
"""Happens all the time, and helps nobody on the first screen."""

MEETINGS = (
    "averaged", "given", "moved", "chain_begun", "chain_met", "chain_broken", "joined", "round", "applied",
    "pulled", "caught_up", "adopted",
)  # fmt: skip
"""People like to see who meets whom, without the figures; developers read them in the log."""


def newest(story: Story, width: int, height: int) -> Text:
    """Write the last events, the newest below; what comes again and again is written once."""
    told = [
        event
        for event in story.events
        if event.name not in INNER and (event.level != "debug" or event.name in MEETINGS)
    ]
    rows = []
    for is_meeting, group in groupby(told, key=lambda event: event.name in MEETINGS):
        for words, times in tally(group) if is_meeting else ((event.text, [event]) for event in group):
            last = times[-1]
            tone = "" if is_meeting else TONES[last.level]
            text = Text().append(f"{time_of(last.time)[:5]} ", DIM).append(f"{SIGNS[last.level]} ", tone)
            rows.append(text.append_text(said(named(words, story), tone)).append(again(times), DIM))
    return lines(*rows[-height:], width=width)


def tally(events: Iterable[Event]) -> list[tuple[str, list[Event]]]:
    """Return what happened, without figures, and how often; what happened last comes last."""
    found: dict[str, list[Event]] = {}
    for event in events:
        found.setdefault(event.text.partition(":")[0], []).append(event)
    return sorted(found.items(), key=lambda one: one[1][-1].number)


def again(times: Sequence[object]) -> str:
    """Write how often something happened, if more than once."""
    return f" ×{len(times)}" if len(times) > 1 else ""


def line(event: Event) -> Text:
    """Write one event as the log has it."""
    tone = TONES[event.level]
    text = Text().append(f"{time_of(event.time)} ", DIM).append(f"{SIGNS[event.level]} ", tone)
    return text.append_text(said(event.text, tone))
