"""`swarm finish`: end the run soon, or by a date."""

from contextlib import suppress
from datetime import date, datetime, time, timedelta

import click

from p2ptrain.cli.common.context import pass_home
from p2ptrain.cli.common.options import swarm_option, yes_option
from p2ptrain.display.formatting import seconds_until
from p2ptrain.home.home import Home
from p2ptrain.operations.home import find_swarm
from p2ptrain.operations.swarms.finishing import finish_run
from p2ptrain.protocol.types import clean
from p2ptrain.protocol.validation import Duration

WEEKDAYS = ("monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday")


@click.command(
    epilog="\b\nExamples:\n  p2ptrain swarm finish\n  p2ptrain swarm finish --by sunday\n"
    "  p2ptrain swarm finish --by 3h"
)
@click.option("--by", metavar="WHEN", help="Such as 2027-01-31, sunday, 22:00 or 3h.  [default: soon]")
@swarm_option
@yes_option
@pass_home
def finish(home: Home, by: str | None, name: str | None, yes: bool) -> None:
    """End the run soon, or by a date, which may be later than planned."""
    now = datetime.now()
    ends = read_date(by, now) if by else None
    finish_run(home, find_swarm(home, name), now, ends, yes)


def read_date(text: str, now: datetime) -> datetime:
    """Return a local time after `now`. A day means its end. Raises BadParameter."""
    found = _local_time(text.strip().lower(), now)
    if found is None:
        hint = "write 2027-01-31, 2027-01-31 18:00, sunday, tomorrow, 22:00 or 3h"
        raise click.BadParameter(f"`{clean(text)}` is not a time; {hint}", param_hint="--by")
    if not now < found < now + timedelta(days=3650):
        raise click.BadParameter(f"{found:%Y-%m-%d %H:%M} has passed, or is too far off", param_hint="--by")
    return found


def _local_time(text: str, now: datetime) -> datetime | None:
    ahead = {"today": 0, "tomorrow": 1}
    for number, name in enumerate(WEEKDAYS):
        ahead[name] = ahead[name[:3]] = (number - now.weekday()) % 7
    with suppress(ValueError):
        day = now.date() + timedelta(days=ahead[text]) if text in ahead else date.fromisoformat(text)
        return datetime.combine(day, time(23, 59))
    with suppress(ValueError, OverflowError, OSError):
        return datetime.fromisoformat(text.upper()).astimezone().replace(tzinfo=None)
    with suppress(ValueError):
        seconds = seconds_until(text, now) if ":" in text else Duration.read(text)
        return datetime.fromtimestamp(now.timestamp() + seconds)
    return None
