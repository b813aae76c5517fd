"""Moves a run's end, sooner or later: to a date, to so many days after its start, or to very soon."""

from datetime import datetime, timedelta
from typing import TYPE_CHECKING

from msgspec.structs import replace

from p2ptrain.control.api import Progress
from p2ptrain.coordination.budget import DAY_S
from p2ptrain.display.formatting import rounded
from p2ptrain.home.home import Home
from p2ptrain.operations.frontend import confirm, say, warn
from p2ptrain.operations.home import daemon_status
from p2ptrain.operations.swarms import goal
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.types import Seconds
from p2ptrain.protocol.validation import Count

if TYPE_CHECKING:
    from p2ptrain.home.swarms import SwarmFolder

DECAY = 0.25
"""Without a date, the decay adds this share of what has been trained (measured)."""

DECAY_MIN = 0.1

SOON_S: Seconds = 60.0
"""Only a goal in tokens has a decay that is worth waiting for. Any other run ends within this time."""

SURE = 0.9
"""Only this share of the expected work is planned, so that the date seldom cuts the decay short."""

DAYS_MAX = 3650


def finish_run(home: Home, folder: SwarmFolder, now: datetime, ends: datetime | None, yes: bool) -> None:
    """Set the goal to what the swarm can train until `ends`, or else to a short decay. It asks first."""
    manifest = _movable(folder)
    if ends is not None:
        progress = _progress(home, folder)
        more = SURE * steps_within(progress, ends.timestamp() - now.timestamp())
        return _move_end(home, folder, progress, more, ends, yes)
    status = daemon_status(home, folder)
    if status is None or status.progress is None or not status.progress.steps:
        raise ConfigError(
            "how far the run has come is not known", "run `p2ptrain start`, and wait for a step"
        )
    progress = status.progress
    if progress.is_finished:
        return say("the run has ended; `p2ptrain swarm finish --by DATE` lets it go on")
    more = DECAY * progress.steps
    if not manifest.tokens and progress.steps_per_s:
        more = min(more, SOON_S * progress.steps_per_s)
    if 0 < (manifest.swarm_steps or manifest.steps) <= progress.steps + more:
        return say("the run is near its end already")
    return _move_end(home, folder, progress, more, None, yes)


def set_days(home: Home, folder: SwarmFolder, now: datetime, days: object) -> None:
    """Have the run last so many days from its start."""
    from p2ptrain.operations.results.overview import read_overview

    if isinstance(days, bool) or not isinstance(days, int | float) or not 0 < days <= DAYS_MAX:
        raise ConfigError(f"`days` must be a number above 0, and at most {DAYS_MAX}", "write days=21")
    plan = _movable(folder).plan
    began = plan.dates.begins if plan and plan.dates else read_overview(home, folder).began
    start = datetime.fromtimestamp(began) if began else now
    ends = start + timedelta(days=days)
    if ends <= now:
        raise ConfigError(
            f"the run began on {_date(start)}, so its {days:g} days are over",
            "give more days, or end it with `p2ptrain swarm finish`",
        )
    progress = _progress(home, folder)
    _move_end(home, folder, progress, steps_within(progress, ends.timestamp() - now.timestamp()), ends, True)


def _movable(folder: SwarmFolder) -> Manifest:
    folder.need_root()
    manifest = folder.manifest()
    if manifest.is_attached:
        raise ConfigError(f"the script decides when `{folder.title}` ends", "change its number of steps")
    return manifest


def _progress(home: Home, folder: SwarmFolder) -> Progress:
    """Return the progress with the best pace that is known: today's, the last one, or the plan's."""
    from p2ptrain.daemon.reporting import daily_pace
    from p2ptrain.daemon.reporting.progress import FILE, load_record
    from p2ptrain.home import account

    manifest, status = folder.manifest(), daemon_status(home, folder)
    record = load_record(folder.path / FILE, "all" if manifest.swarm_steps else "each")
    plan = manifest.plan
    if status is not None and status.progress is not None:
        found = status.progress
    else:
        daily = daily_pace.measured_per_day(
            manifest, account.read(folder), datetime.now().timestamp(), record.steps
        )
        daily = daily or daily_pace.planned_per_day(plan)
        found = Progress(steps=record.steps, steps_per_day=daily if manifest.swarm_steps else None)
    planned = ((manifest.swarm_steps and plan.people) or 1) / plan.step_s if plan else None
    return replace(found, steps_per_s=found.steps_per_s or found.last_per_s or record.steps_per_s or planned)


def _move_end(
    home: Home, folder: SwarmFolder, progress: Progress, more: float, ends: datetime | None, yes: bool
) -> None:
    """Give the run so many more steps."""
    manifest = folder.manifest()
    steps, when = progress.steps + max(1, round(more)), f", by {_date(ends)}" if ends else ""
    if manifest.tokens:
        tokens = steps * manifest.step_tokens
        done = progress.steps * manifest.step_tokens
        warn(f"the run has {rounded(done)} of {rounded(manifest.tokens)} tokens")
        warn(f"it will end at {rounded(tokens)}{when}, and lower its learning rate until then")
        if more < DECAY_MIN * progress.steps and tokens < manifest.tokens:
            warn("that is little time for it; a later date gives a better model")
        if manifest.plan and manifest.plan.dates and tokens > manifest.plan.dates.tokens_max:
            warn(f"the text is worth only {rounded(manifest.plan.dates.tokens_max)} tokens; more gain little")
        changes = {"tokens": tokens, "ends_at": round(ends.timestamp()) if ends else 0}
        before = f"tokens={Count(manifest.tokens)}"
    else:
        warn(f"the run has {progress.steps:,} steps, and will end at {steps:,} for each member{when}")
        changes, before = {"steps": steps}, f"steps={manifest.steps}"
    if ends is not None and not (manifest.has_history and manifest.tokens):
        warn("the date holds only if members keep their pace")
    confirm("Change the run's end?" if ends else "Finish the run?", yes)
    goal.change(home, folder, changes)
    say(f"to go back to the earlier goal: p2ptrain swarm set {before}")


def _date(time: datetime) -> str:
    return f"{time:%A} {time.day} {time:%B %H:%M}"


def steps_within(progress: Progress, seconds: Seconds) -> float:
    """Return the steps that the swarm should take from now. Raises ConfigError if its pace is not known."""
    now, daily = progress.steps_per_s, progress.steps_per_day
    days, rest_s = divmod(seconds, DAY_S)
    if daily and days:
        # The rest of a day counts only as far as that day's work could not all come later.
        later = max(now * (DAY_S - rest_s), daily * (1 - rest_s / DAY_S)) if now else daily
        return days * daily + max(0.0, daily - later)
    if not now:
        raise ConfigError("the swarm's pace is not known", "try again once it has trained for a minute")
    return min(now * seconds, daily or now * seconds)
