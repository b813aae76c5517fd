"""The weekly schedule: the hours, in local time, during which training is allowed."""

import re
from collections.abc import Sequence
from datetime import datetime, timedelta
from typing import ClassVar, Self

DAYS = ("monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday")
DAY_MIN = 24 * 60
WEEK_MIN = 7 * DAY_MIN
DAY_H = 24
WEEK_H = 7 * DAY_H

_EXAMPLES = "write 23:00-07:00, sat-sun, or mon-fri 18:00-23:00"


class Hours(str):
    """Days, hours or both, such as `mon-fri 23:00-07:00`. A night belongs to the day on which it starts.

    spans: (start, end) in minutes since Monday 00:00. An end may fall in the following week.
    """

    example: ClassVar[str] = "23:00-07:00"
    spans: tuple[tuple[int, int], ...]

    @classmethod
    def read(cls, text: str) -> Self:
        """Parse a schedule entry. Raises ValueError if it is invalid."""
        found = re.fullmatch(r"([a-z,\s-]*?)\s*(?:(\d+):(\d\d)\s*-\s*(\d+):(\d\d))?", text.strip().lower())
        if found is None or not text.strip():
            raise ValueError(f"`{text}` is not a valid schedule; {_EXAMPLES}")
        days, first, last = _parse_days(found[1], text), 0, DAY_MIN
        if found[2]:
            first, last = _minute(found[2], found[3], text), _minute(found[4], found[5], text)
            if first in (last, DAY_MIN):
                raise ValueError(f"`{text}` ends when it starts, so training would never run; {_EXAMPLES}")
            last += DAY_MIN if last < first else 0
        hours = cls(text.strip())
        hours.spans = tuple((day * DAY_MIN + first, day * DAY_MIN + last) for day in days)
        return hours


def is_within(hours: Sequence[Hours], time: datetime) -> bool:
    """Return whether the schedule allows this time. An empty schedule allows any time."""
    minute = time.weekday() * DAY_MIN + time.hour * 60 + time.minute
    spans = [span for one in hours for span in one.spans]
    return not hours or any(first <= at < last for first, last in spans for at in (minute, minute + WEEK_MIN))


def next_change(hours: Sequence[Hours], time: datetime) -> datetime | None:
    """Return the wall-clock time at which `is_within` next changes, or None if it never does."""
    now = is_within(hours, time)
    edges = {edge % WEEK_MIN for one in hours for span in one.spans for edge in span}
    monday = (time - timedelta(days=time.weekday())).replace(hour=0, minute=0, second=0, microsecond=0)
    for edge in sorted([*edges, *(edge + WEEK_MIN for edge in edges)]):
        at = monday + timedelta(minutes=edge)
        if at > time and is_within(hours, at) != now:
            return at
    return None


def to_week_hours(hours: Sequence[Hours]) -> set[int]:
    """Return the allowed hours of the week, numbered from Monday 00:00."""
    monday = datetime(2024, 1, 1)
    return {hour for hour in range(WEEK_H) if is_within(hours, monday + timedelta(hours=hour))}


def from_week_hours(marks: set[int]) -> list[str]:
    """Convert hours of the week to schedule entries. The whole week gives an empty schedule."""
    if len(marks) == WEEK_H:
        return []
    spans: dict[tuple[int, int], list[int]] = {}
    for hour in sorted(marks):
        if (hour - 1) % WEEK_H not in marks:
            _add_run(hour, next(end for end in range(hour, 2 * WEEK_H) if end % WEEK_H not in marks), spans)
    return [f"{_format_days(days)} {_format_span(*span)}".strip() for span, days in spans.items()]


def _add_run(first: int, last: int, spans: dict[tuple[int, int], list[int]]) -> None:
    """Add a run of consecutive hours to `spans`, splitting it at midnight if it lasts a day or more."""
    while first < last:
        end = last if last - first < DAY_H else min(last, first - first % DAY_H + DAY_H)
        spans.setdefault((first % DAY_H, end % DAY_H or DAY_H), []).append(first // DAY_H % len(DAYS))
        first = end


def _format_span(first: int, last: int) -> str:
    return "" if (first, last) == (0, DAY_H) else f"{first:02}:00-{last:02}:00"


def _format_days(days: list[int]) -> str:
    """Format days as `mon-wed,fri`. The whole week gives an empty string."""
    runs: list[list[int]] = []
    for day in sorted(days):
        if runs and runs[-1][-1] == day - 1:
            runs[-1].append(day)
        else:
            runs.append([day])
    names = ["-".join(dict.fromkeys(DAYS[day][:3] for day in (run[0], run[-1]))) for run in runs]
    return "" if len(days) == len(DAYS) else ",".join(names)


def _parse_days(text: str, whole: str) -> list[int]:
    """Parse `mon-fri` or `sat,sun`. An empty string means every day."""
    chosen: set[int] = set()
    for part in filter(None, re.split(r"[,\s]+", re.sub(r"\s*-\s*", "-", text))):
        ends = [_day(name) for name in part.split("-")]
        if len(ends) > 2 or None in ends:
            raise ValueError(f"`{whole}` has invalid days of the week; {_EXAMPLES}")
        first, last = ends[0] or 0, ends[-1] or 0
        chosen |= {day % 7 for day in range(first, last + 1 + (7 if last < first else 0))}
    return sorted(chosen) or list(range(7))


def _day(name: str) -> int | None:
    """Return the index of the day with this prefix, if there is one."""
    return next((at for at, day in enumerate(DAYS) if len(name) >= 3 and day.startswith(name)), None)


def _minute(hour: str, minute: str, whole: str) -> int:
    at = int(hour) * 60 + int(minute)
    if at > DAY_MIN or int(minute) > 59:
        raise ValueError(f"`{whole}`: {hour}:{minute} is not a valid time; {_EXAMPLES}")
    return at
