"""Tells the user what a reader did with their files: what it left out, why, and where."""

import sys
from collections.abc import Iterable

from msgspec import Struct

from p2ptrain.display import brevity
from p2ptrain.protocol.types import clean

LISTED = 8
PLACES, FILES_NAMED = 3, 20
"""So many places of an entry are shown. The user must see which whole files are left out."""

ENTRIES_MAX = 60
"""A reason may quote the file, so there could be any number of them."""


class Entry(Struct):
    """`count` files, records, rows or cells, and where the first ones are."""

    is_left_out: bool
    noun: str
    reason: str
    count: int = 0
    places: list[str] = []

    def __str__(self) -> str:
        noun = self.noun if self.count == 1 else f"{self.noun}s"
        line = f"{self.count:,} {noun}"
        if self.is_left_out:
            line = f"left out {line}"
        places = ", ".join(self.places)
        if 0 < len(self.places) < self.count:
            places += ", ..."
        if places:
            line += f" ({places})"
        return f"{line}: {self.reason}"


class ReadingReport(Struct):
    """Everything that was not simply used as it stands."""

    entries: dict[str, Entry] = {}

    def leave_out(self, noun: str, reason: str, *places: str, count: int = 1) -> None:
        self._add(Entry(True, noun, reason, count, list(places)))

    def note(self, noun: str, what: str, *places: str, count: int = 1) -> None:
        """Record something that was used, but in part, changed, or by a guess."""
        self._add(Entry(False, noun, what, count, list(places)))

    def extend(self, other: ReadingReport) -> None:
        for entry in other.entries.values():
            self._add(entry)

    def left_out(self, noun: str) -> int:
        return sum(one.count for one in self.entries.values() if one.is_left_out and one.noun == noun)

    def lines(self) -> list[str]:
        return [
            str(one)
            for one in sorted(self.entries.values(), key=lambda one: (not one.is_left_out, -one.count))
        ]

    def show(self, title: str = "") -> None:
        if title:
            notify(title)
        for line in self.lines():
            notify(f"  {line}")

    def _add(self, new: Entry) -> None:
        if not new.count:
            return
        kind = f"{new.is_left_out} {new.noun} "
        reason = new.reason
        if len(self.entries) >= ENTRIES_MAX and kind + reason not in self.entries:
            reason = "for other reasons"
        entry = self.entries.setdefault(kind + reason, Entry(new.is_left_out, new.noun, reason))
        entry.count += new.count
        room = (FILES_NAMED if new.is_left_out and new.noun == "file" else PLACES) - len(entry.places)
        entry.places += [clean(one, 120) for one in new.places[:room] if one]


def listed(names: Iterable[str], limit: int = LISTED) -> str:
    """Format the first few names for a message."""
    shown = [clean(name) for name in names if name]
    return ", ".join(shown[:limit]) + (f" and {len(shown) - limit:,} more" if len(shown) > limit else "")


def notify(line: str) -> None:
    """Write a message to stderr. The daemon copies its trainer's stderr to the log."""
    if sys.stderr is not None and not brevity.is_repeated(line):
        sys.stderr.write(f"{brevity.fitted(clean(line, 1000))}\n")
        sys.stderr.flush()


def detail(line: str) -> None:
    """Like `notify`, for what only describes the files or the work. A brief command leaves it out."""
    if not brevity.is_on():
        notify(line)
