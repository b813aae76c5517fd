"""`pause`: stop training for a while. The daemon keeps running."""

from datetime import datetime

import click

from p2ptrain.cli.common.context import pass_home
from p2ptrain.cli.common.output import say
from p2ptrain.display.formatting import seconds_until
from p2ptrain.home.home import Home
from p2ptrain.operations.home import connect
from p2ptrain.protocol.validation import Duration

PAUSE_HINT = "try 15m, 3h, until 22:00 or until resumed"


@click.command(
    epilog="\b\nExamples:\n  p2ptrain pause\n  p2ptrain pause 15m\n  p2ptrain pause until 22:00\n\n"
    "A pause survives a restart. When a timed pause ends, the [when] settings apply again."
)
@click.argument("time", nargs=-1)
@pass_home
def pause(home: Home, time: tuple[str, ...]) -> None:
    """Pause training for TIME, or until `p2ptrain resume`. The daemon still serves its peers."""
    seconds = parse_pause(" ".join(time), datetime.now())
    say(connect(home).pause(seconds=seconds).message)


def parse_pause(text: str, now: datetime) -> float | None:
    """Return the seconds that `15m` or `until 22:00` means at local time `now`, or None for no limit."""
    text = text.strip().lower()
    if text in ("", "until resumed", "until resume"):
        return None
    time = text.removeprefix("until ")
    try:
        seconds = float(Duration.read(text)) if time == text else seconds_until(time, now)
    except ValueError:
        seconds = 0.0
    if seconds <= 0:
        raise click.UsageError(f"`{text}` is not a valid time; {PAUSE_HINT}.")
    return seconds
