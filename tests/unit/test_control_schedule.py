"""Parsing and evaluating the weekly schedule."""

from datetime import datetime, timedelta

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2ptrain.control.schedule import Hours, from_week_hours, is_within, next_change, to_week_hours

MONDAY = datetime(2026, 12, 14)


def at(days: int, hour: int, minute: int = 0) -> datetime:
    return MONDAY + timedelta(days=days, hours=hour, minutes=minute)


@pytest.mark.parametrize(
    ("texts", "inside", "outside"),
    [
        (["23:00-07:00"], [at(0, 23), at(6, 23, 30), at(0, 0), at(3, 6, 59)], [at(0, 7), at(6, 22, 59)]),
        (["fri 23:00-07:00"], [at(4, 23), at(5, 6)], [at(4, 6), at(5, 23), at(6, 6)]),
        (["sun 23:00 - 07:00"], [at(6, 23), at(0, 6)], [at(0, 7), at(1, 6)]),
        (["sat-sun"], [at(5, 0), at(6, 23, 59)], [at(0, 0), at(4, 23, 59)]),
        (["sat-mon"], [at(5, 0), at(6, 12), at(0, 23)], [at(1, 0), at(4, 12)]),
        (["mon,wed 8:00-9:00", "Tuesday 10:00-24:00"], [at(0, 8), at(2, 8), at(1, 23)], [at(1, 8), at(2, 0)]),
        ([], [at(0, 0), at(3, 12)], []),
        (["00:00-24:00"], [at(0, 0), at(6, 23, 59)], []),
    ],
)
def test_is_within(texts: list[str], inside: list[datetime], outside: list[datetime]) -> None:
    hours = [Hours.read(text) for text in texts]
    assert [time for time in inside if not is_within(hours, time)] == []
    assert [time for time in outside if is_within(hours, time)] == []


def test_next_change() -> None:
    nights = [Hours.read("mon-fri 23:00-07:00"), Hours.read("sat-sun")]
    assert next_change(nights, at(0, 12, 5)) == at(0, 23)
    assert next_change(nights, at(0, 23, 0)) == at(1, 7)
    assert next_change(nights, at(4, 23, 30)) == at(7, 0)  # through the weekend
    assert next_change([Hours.read("wed 10:00-11:00")], at(2, 11)) == at(9, 10)
    assert next_change([Hours.read("mon-sun")], at(0, 0)) is None
    assert next_change([], at(0, 0)) is None


@pytest.mark.parametrize(
    ("texts", "again"),
    [
        (["23:00-07:00"], ["23:00-07:00"]),
        (["sat-sun", "mon,wed-fri 08:00-12:00"], ["mon,wed-fri 08:00-12:00", "sat-sun"]),
        (["sun 22:00-24:00"], ["sun 22:00-24:00"]),
        (["mon-sun"], []),
        ([], []),
    ],
)
def test_week_hours_are_formatted_compactly(texts: list[str], again: list[str]) -> None:
    assert from_week_hours(to_week_hours([Hours.read(text) for text in texts])) == again


@given(st.sets(st.integers(0, 167), min_size=1))
def test_week_hours_round_trip(marks: set[int]) -> None:
    assert to_week_hours([Hours.read(text) for text in from_week_hours(marks)]) == marks


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("08:00-08:00", "never run"),
        ("24:00-07:00", "never run"),
        ("25:00-07:00", "valid time"),
        ("07:60-08:00", "valid time"),
        ("funday", "days"),
        ("mon-tue-wed", "days"),
        ("at night", "days"),
        ("8-9", "valid schedule"),
        ("", "valid schedule"),
        ("-", "days"),
    ],
)
def test_an_invalid_schedule_is_rejected(text: str, words: str) -> None:
    with pytest.raises(ValueError, match=words):
        Hours.read(text)
