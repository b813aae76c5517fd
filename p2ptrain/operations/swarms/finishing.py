"""Ends a run early, with a decay of the learning rate."""

from datetime import datetime
from typing import TYPE_CHECKING

from p2ptrain.control.api import Progress
from p2ptrain.coordination.budget import DAY_S
from p2ptrain.display.formatting import rounded
from p2ptrain.home.home import Home
from p2ptrain.operations.frontend import confirm, say, warn
from p2ptrain.operations.home import daemon_status
from p2ptrain.operations.swarms import goal
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.types import Seconds
from p2ptrain.protocol.validation import Count

if TYPE_CHECKING:
    from p2ptrain.home.swarms import SwarmFolder

DECAY = 0.25
"""Without a date, the decay adds this share of what has been trained (measured)."""

DECAY_MIN = 0.1

SURE = 0.9
"""Only this share of the expected work is planned, so that the date seldom cuts the decay short."""


def finish_run(home: Home, folder: SwarmFolder, now: datetime, ends: datetime | None, yes: bool) -> None:
    """Shorten the goal to what the swarm can train until `ends`, or else to a short decay. It asks first."""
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
    goal.change(home, folder, {"tokens": tokens, "ends_at": round(ends.timestamp()) if ends else 0})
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
