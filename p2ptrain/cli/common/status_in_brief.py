"""`status` in a terminal: the state, whether the work counts, one score and the end. Warnings always show."""

from datetime import datetime

from p2ptrain.cli.common.output import paint
from p2ptrain.control.api import Status
from p2ptrain.display import brevity, formatting, history, overview, progress, run_status, scorecard, scores
from p2ptrain.display import roster as display_roster
from p2ptrain.display.formatting import clock, human_seconds
from p2ptrain.operations.frontend import LINE_CHARS_MAX
from p2ptrain.protocol.types import clean

GLYPHS = {"waiting": "◌", "starting": "◌", "paused": "◌", "recovering": "✖"}
"""All other states are healthy."""

COLOURS = {"waiting": "warning", "starting": "warning", "paused": "warning", "recovering": "failure"}


def state_of(status: Status) -> str:
    """Return the coloured state and the swarm's name."""
    shown = formatting.state(status)
    glyph = paint(GLYPHS.get(shown, "●"), COLOURS.get(shown, "ok"))
    return f"{glyph} {f'{shown} ':<10}{status.swarm.name}"


def describe(status: Status) -> str:
    now, node = datetime.now().timestamp(), status.node
    roster = display_roster.members(status)
    company = f"   {display_roster.head_count(roster)}" if len(roster) > 1 and node.state != "serving" else ""
    rows = [
        *(("warning", one.text) for one in run_status.warnings(status)),
        ("why", _why(status)),
        ("download", history.download(status)),
        ("work", "" if node.state == "finished" else run_status.work(status, now)),
        ("score", _score(status, now)),
        ("swarm", run_status.swarms_result(status)),
        ("classes", scorecard.failing(status.scorecard)),
        ("metrics", scores.own_metrics(status.node.metrics)),
        ("worth it?", scorecard.worth(status.scorecard)),
        (
            "progress",
            "" if node.state == "finished" else progress.sentence(progress.progress_of(status), now),
        ),
    ]
    if node.state != "finished" and (lost := history.lost(status)):
        rows.append(("lost", f"{lost} that were in this computer's weights are not in the model"))
    if node.state == "finished" and not status.is_failing:
        rows.append(("next", "`p2ptrain try` runs the model, and `p2ptrain export` saves it"))
    rows.append(("more", "`p2ptrain top`, or `p2ptrain status --verbose`"))
    lines = [brevity.fitted(f"  {name:<11} {clean(text, LINE_CHARS_MAX)}") for name, text in rows if text]
    return "\n".join([state_of(status) + company, *lines])


def _why(status: Status) -> str:
    """Explain any state but plain training or serving."""
    node = status.node
    limit = status.manners.sentence if status.manners.reason else ""
    if status.asking:
        return "a computer on the local network wants to join: `p2ptrain swarm admit`"
    if node.state == "serving":
        return limit
    has_problem = status.is_stalled or (status.account is not None and node.partners is None)
    if node.state == "training" and not has_problem:
        activity = run_status.activity(status)
        is_held_up = activity.startswith("waiting") or formatting.state(status) != "training"
        return activity if is_held_up else limit
    return f"{node.reason}{until(node.until)}"


def _score(status: Status, now: float) -> str:
    """Return the score that counts most: of the result, and on everybody's data, once there is one."""
    node, is_text = status.node, progress.progress_of(status).is_text
    if overall := scores.overall(node, is_text=is_text):
        return overall
    if (card := status.scorecard) and (card.of_number or card.answers is not None):
        return scorecard.summary(card)
    if node.test_loss is not None:
        measured = progress.quality(node.test_loss, node.test_accuracy, is_text=is_text)
        guessing = scorecard.summary(card) if card else ""
        return "; ".join(filter(None, (f"{measured} on {scores.tested_on(status)}", guessing)))
    if (view := status.overview) and view.score and (node.loss is None or not node.has_own_data):
        return "" if view.ended else overview.score(view, now)  # `swarms_result` has that
    age = progress.ago(progress.measured(progress.progress_of(status)), now)
    return "" if node.loss is None else scores.own(status) + (f" ({age})" if age else "")


def until(when: str) -> str:
    """Format an ISO time as local time plus the time remaining. Other text is shown unchanged."""
    if not when:
        return ""
    try:
        moment = datetime.fromisoformat(when)
    except ValueError:
        return f" ({when})"
    now = datetime.now().astimezone()
    left = (moment.astimezone() - now).total_seconds()
    more = f", in {human_seconds(left)}" if left > 0 else ""
    return f" (until {clock(moment.astimezone(), now)}{more})"
