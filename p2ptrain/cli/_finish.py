"""`swarm finish`: decay the learning rate, and end the run by a date."""

from contextlib import suppress
from datetime import date, datetime, time, timedelta

import click

from p2ptrain.cli import _goal
from p2ptrain.cli.context import daemon_status, find_swarm, pass_home
from p2ptrain.cli.options import swarm_option, yes_option
from p2ptrain.cli.output import confirm, say, warn
from p2ptrain.control.api import Progress
from p2ptrain.control.formatting import rounded, seconds_until
from p2ptrain.coordination.budget import DAY_S
from p2ptrain.daemon.storage.home import Home
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.types import Seconds, clean
from p2ptrain.protocol.validation import Count, Duration

DECAY = 0.25
"""Without a date, the decay adds this share of what has been trained (measured)."""

DECAY_MIN = 0.1

SURE = 0.9
"""Only this share of the expected work is planned, so that the date seldom cuts the decay short."""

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
    """Decay the learning rate and end the run early. `swarm set tokens=…` lets it go on later."""
    now = datetime.now()
    ends = read_date(by, now) if by else None
    folder = find_swarm(home, name)
    folder.need_root()
    manifest, status = folder.manifest(), daemon_status(home, folder)
    if not manifest.tokens:
        raise ConfigError(f"`{folder.title}` has no goal in tokens", "use `p2ptrain swarm set steps=N`")
    progress = status.progress if status else None
    if progress is None or not progress.steps:
        raise ConfigError(
            "how far the run has come is not known", "run `p2ptrain start`, and wait for a step"
        )
    if progress.is_finished:
        return say("the run has ended; `p2ptrain swarm set tokens=…` lets it go on")

    more = DECAY * progress.steps
    if ends is not None:
        more = SURE * steps_within(progress, ends.timestamp() - now.timestamp())
    done = progress.steps * manifest.step_tokens
    tokens = min(manifest.tokens, done + max(1, round(more)) * manifest.step_tokens)
    if tokens == manifest.tokens and ends is None:
        return say("the run is near its end, and its learning rate is decaying already")
    when = f", by {ends:%A} {ends.day} {ends:%B %H:%M}" if ends else ""
    warn(f"the run has {rounded(done)} of {rounded(manifest.tokens)} tokens")
    warn(f"it will decay its learning rate and end at {rounded(tokens)}{when}")
    if more < DECAY_MIN * progress.steps and tokens < manifest.tokens:
        warn("that is a short decay; a later date gives a better model")
    if ends is not None and not manifest.has_history:
        warn("the date holds only if members keep their pace")
    confirm("Finish the run?", yes)
    _goal.change(home, folder, {"tokens": tokens, "ends_at": round(ends.timestamp()) if ends else 0})
    return say(f"to go on after all: p2ptrain swarm set tokens={Count(manifest.tokens)}")


def steps_within(progress: Progress, seconds: Seconds) -> float:
    """Return the steps that the swarm should take from now. Raises ConfigError if its pace is not known."""
    now, daily = progress.steps_per_s, progress.steps_per_day
    days, rest_s = divmod(seconds, DAY_S)
    if daily and days:
        # The rest of a day counts only as far as that day's work could not all come later.
        later = max(now * (DAY_S - rest_s), daily * (1 - rest_s / DAY_S)) if now else daily
        return days * daily + max(0.0, daily - later)
    if not now:
        raise ConfigError("the swarm's pace is not known", "try again once it has trained for some minutes")
    return min(now * seconds, daily or now * seconds)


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
