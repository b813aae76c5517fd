"""Describes how far a run has come, its loss and the age of both, for every front end."""

import math
import re
from datetime import datetime, timedelta

from p2ptrain.control.api import Progress, Status
from p2ptrain.control.overview import Pace
from p2ptrain.display.formatting import human_seconds, number, percent, rounded

TEXT_TASKS = ("text", "shakespeare")
"""Their loss is the cross-entropy of a token in nats, whose exponential is the perplexity."""

DATED_S = 120.0
"""From this age, a figure is shown with its age (guess)."""

OLD_S = 900.0
"""From this age it is dimmed too. The page's figures can take ten minutes to arrive."""

LOSS_MAX = 20.0
"""No vocabulary is large enough for this loss, so the model has diverged and a perplexity says nothing."""


def progress_of(status: Status) -> Progress:
    """Return the progress, also of a recording that knows only its own steps."""
    node = status.node
    return status.progress or Progress(
        steps=node.step,
        goal=node.steps,
        is_text=status.swarm.task in TEXT_TASKS,
        is_finished=node.state == "finished",
    )


def share_done(progress: Progress) -> str:
    """Format the share of the goal. It is rounded down, so that 100 % means done."""
    tenths = min(1000, 1000 * progress.steps // progress.goal)
    return f"{tenths // 10} %" if tenths >= 100 or not progress.steps else f"{tenths / 10:.1f} %"


def amount(progress: Progress) -> str:
    """Describe the goal, or without one what was done, as in `2.5 billion tokens`."""
    steps = progress.goal or progress.steps
    tokens = progress.goal_tokens or steps * progress.step_tokens
    counted = f"{rounded(tokens)} tokens" if progress.step_tokens else f"{rounded(steps)} steps"
    return counted if progress.is_joint else f"{counted} per computer"


def round_end(ends: float, now: datetime) -> datetime:
    """Round an estimated Unix time to ten minutes, or to the hour if it is far away, in the zone of `now`."""
    grain_s = 600 if ends - now.timestamp() < 6 * 3600 else 3600
    at = datetime.fromtimestamp(round(ends) + grain_s // 2, now.tzinfo)
    return at - timedelta(seconds=(60 * at.minute + at.second) % grain_s)


def end(ends: float, now: datetime) -> str:
    """Format an estimated Unix time in the zone of `now`, more coarsely the further away it is."""
    left_s = ends - now.timestamp()
    if left_s < 3570:
        return f"in about {max(1, round(left_s / 60))} min"
    if left_s > 365 * 86400:
        return "in more than a year"
    at = round_end(ends, now)
    days = (at.date() - now.date()).days
    if days > 6:
        return f"about {at.day} {at:%B}"
    return f"about {at:%A %H:%M}" if days else f"about {at:%H:%M}"


def done(progress: Progress) -> str:
    """Describe what was done, as in `37 % of 2.5 billion tokens`; empty without a goal or a step."""
    if progress.goal:
        text = f"{share_done(progress)} of {amount(progress)}"
        if progress.surplus_tokens:
            text += f", and {rounded(progress.surplus_tokens)} more from extra help"
            if not progress.is_finished and progress.expected_tokens:
                text += f" ({rounded(progress.expected_tokens)} in all if it stays)"
    elif progress.steps:
        text = amount(progress) if progress.is_finished else f"{amount(progress)} so far"
    else:
        return ""
    text += f" in stage {progress.stage}" if progress.stage > 1 else ""
    return f"{text}, finished" if progress.is_finished else text


def sentence(progress: Progress, now: float) -> str:
    """Describe the progress, as in `37 % of 2.5 billion tokens, ends about Tuesday 14:00`."""
    if not (text := done(progress)) or progress.is_finished:
        return text
    if progress.ends is not None:
        return f"{text}, {ending(progress, datetime.fromtimestamp(now))}"
    last = ago(progress.advanced, now)
    return f"{text}, last advanced {last}" if last else text


def ending(progress: Progress | Pace, now: datetime) -> str:
    """Say when the run ends and what that goes by, in the zone of `now`."""
    assert progress.ends is not None
    return f"ends {end(progress.ends, now)}{basis(progress, now)}"


def basis(progress: Progress | Pace, now: datetime) -> str:
    """Say what the end goes by, with a leading space; empty if that is not stated."""
    hours = f"at the planned {progress.planned_hours:g} h a day"
    if progress.ends_in_hours is not None:
        return f" at this pace nonstop, or {end(progress.ends_in_hours, now)} {hours}"
    return {
        "pace": " at this pace",
        "days": " at its daily pace",
        "hours": f" {hours}",
        "plan": " by the plan",
        "date": " as the founder has set",
    }.get(progress.ends_by, "")


def in_utc(text: str) -> str:
    """Mark the times of day in a text, for readers in other zones."""
    return re.sub(r"\d\d:\d\d", r"\g<0> UTC", text)


def ago(time: float | None, now: float) -> str:
    """Say how long ago a Unix time was; empty if it is recent or unknown."""
    if time is None or now - time < DATED_S:
        return ""
    minutes = int(now - time) // 60
    return f"{minutes} min ago" if minutes < 120 else f"{human_seconds(minutes // 60 * 3600)} ago"


def is_old(time: float | None, now: float) -> bool:
    return time is not None and now - time >= OLD_S


def measured(progress: Progress) -> float | None:
    """Return when the loss was measured, unless it is final and so cannot go out of date."""
    return None if progress.is_finished else progress.measured


def perplexity(loss: float | None) -> str:
    """Format the perplexity that belongs to a loss; a dash if there is none."""
    if loss is None or not 0 <= loss < LOSS_MAX:
        return "—"
    value = math.exp(loss)
    return f"{value:,.0f}" if value >= 1000 else f"{value:.1f}"


def shown_bits_per_byte(loss: float | None, token_bytes: float) -> str:
    is_known = loss is not None and math.isfinite(loss) and token_bytes > 0
    return f"{(loss or 0) / math.log(2) / token_bytes:.3f}" if is_known else "—"


def quality(loss: float | None, accuracy: float | None, *, is_text: bool, token_bytes: float = 0.0) -> str:
    """Describe a loss, followed by the perplexity of a language model or any other model's accuracy."""
    name, value = ("perplexity", perplexity(loss)) if is_text else ("accuracy", percent(accuracy))
    others = f", {name} {value}", f", {shown_bits_per_byte(loss, token_bytes)} bits per byte"
    return f"loss {number(loss)}" + "".join(one for one in others if "—" not in one)


def sample_age(time: float, now: float) -> str:
    return ago(time, now) or ("1 min ago" if now - time >= 60 else "just now")
