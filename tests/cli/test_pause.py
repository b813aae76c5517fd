"""Arguments that give a time: `pause` and `start --for`."""

import time
from datetime import datetime

import click
import pytest

from lab.daemon.helpers import Home
from p2ptrain.cli.commands import start
from p2ptrain.cli.commands.pause import parse_pause
from p2ptrain.protocol.validation import Duration
from tests.systems import windows_lacks

NOON = datetime(2026, 12, 18, 12, 0, 30)


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("", None),
        ("until resumed", None),
        ("15m", 900),
        ("1h 30m", 5400),
        ("until 22:00", 10 * 3600 - 30),
        ("Until 7:15", 19.25 * 3600 - 30),
        ("until 12:00", 24 * 3600 - 30),
    ],
)
def test_a_time_is_understood(text: str, seconds: float | None) -> None:
    assert parse_pause(text, NOON) == seconds


@pytest.mark.parametrize("text", ["15", "0m", "until", "until 25:00", "until 10:75", "tomorrow", "-5m"])
def test_an_invalid_time_is_rejected(text: str) -> None:
    with pytest.raises(click.UsageError, match="15m"):
        parse_pause(text, NOON)


@windows_lacks("`tzset`, which chooses the time zone")
def test_daylight_saving_changes_are_counted(monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        time.tzset()
        assert parse_pause("until 07:00", datetime(2026, 10, 24, 23)) == 9 * 3600
        assert parse_pause("until 07:00", datetime(2026, 3, 28, 23)) == 7 * 3600
    time.tzset()


def test_a_long_time_limit_reaches_the_background_daemon(home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    args: list[str] = []
    monkeypatch.setattr(start, "start_detached", lambda _, given: args.extend(given))
    assert home.call("start", "-d", "--for", "30d").code == 0
    assert Duration.read(args[args.index("--for") + 1]) == 30 * 86_400
