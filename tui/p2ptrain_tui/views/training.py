"""Views of training: run details, time spent, lineage and learning curves."""

import textwrap
from collections.abc import Callable
from itertools import groupby, pairwise
from typing import NamedTuple

from msgspec.structs import replace
from rich.text import Text

from p2ptrain.control.api import Event, Point, Turn
from p2ptrain.control.formatting import human_seconds, milestone, number, percent
from p2ptrain_tui.connection import ViewModel
from p2ptrain_tui.theme import ALONE, DIM, FAINT, GOOD, OTHER, SHADE, WARN
from p2ptrain_tui.views import (
    EXCHANGE_EVENTS,
    count,
    fit,
    labelled,
    lines,
    repeat_count,
    safe_text,
    tally,
    time_of,
    with_names,
)
from p2ptrain_tui.views.charts import ChartLine, bar, chart

SYMBOLS = {"restarted": "○", "adopted": "◆", "caught_up": "▲", "result": "✔"}
TEMPLATES = {
    "restarted": "restarted ({1})",
    "adopted": "weights from {0}",
    "caught_up": "caught up with the swarm",
    "result": "final weights from {0}",
}
"""A template for each kind of `Turn`: {0} is `parents` and {1} is `how`."""

WINDOWS: dict[str, float | None] = {"all": None, "6 h": 6 * 3600.0, "1 h": 3600.0, "15 min": 900.0}


def run_details(model: ViewModel, width: int, height: int) -> Text:
    swarm, node = model.status.swarm, model.status.node
    rows = [
        labelled("task", safe_text(swarm.task)),
        labelled("strategy", safe_text(swarm.strategy)),
        labelled("size", f"{count(node.parameters)} parameters, sent as {swarm.codec}"),
        labelled("best", f"loss {number(node.best_loss)}"),
        labelled("saved", f"step {node.saved_step}"),
        labelled("remaining", _remaining(model)),
    ]
    if node.test_loss is not None or node.test_accuracy is not None:
        accuracy = f", {percent(node.test_accuracy)}" if node.test_accuracy is not None else ""
        rows.insert(0, labelled("test", Text(f"loss {number(node.test_loss)}{accuracy}", f"bold {GOOD}")))
    return lines(*rows[:height], width=width)


def time_spent(model: ViewModel, width: int, height: int) -> Text:
    """Show the shares of uptime spent training, exchanging and waiting."""
    last = model.points[-1] if model.points else None
    total = model.status.uptime_s
    if last is None or not total or not last.compute_s:
        return Text("no data yet", DIM)
    parts = (("training", last.compute_s, GOOD), ("exchanges", last.exchange_s, OTHER))
    waits = max(0.0, total - last.compute_s - last.exchange_s)
    rows = []
    for name, seconds, style in (*parts, ("waiting", waits, WARN)):
        share = seconds / total
        rows.append(labelled(name, bar(share, max(4, width - 18), style).append(f" {100 * share:3.0f} %")))
    return lines(*rows[:height], width=width)


def milestones(model: ViewModel, width: int, height: int) -> Text:
    """Show as many of the latest milestones as fit, newest last."""
    rows: list[Text] = []
    for one in reversed(model.status.milestones):
        wrapped = textwrap.wrap(milestone(one), max(10, width - 2))
        if rows and len(rows) + len(wrapped) > height:
            break
        rows[:0] = [
            Text.assemble(("  " if at else "✔ ", GOOD), safe_text(row)) for at, row in enumerate(wrapped)
        ]
    return lines(*rows[:height], width=width)


def lineage(model: ViewModel, width: int, height: int) -> Text:
    """Show restarts, adoptions and exchanges of weights, newest last."""
    history: list[Turn | Event] = [*model.turns]
    history += [
        event for event in model.events if event.name in EXCHANGE_EVENTS and event.name not in TEMPLATES
    ]
    rows = []
    for kind, group in groupby(sorted(history, key=lambda one: one.time), key=type):
        if kind is Turn:
            turns = [one for one in group if isinstance(one, Turn)]
            rows += [_turns(list(same), model) for _, same in groupby(turns, key=lambda turn: turn.event)]
        else:
            rows += _exchanges([one for one in group if isinstance(one, Event)])
    return lines(*rows[-height:], width=width) if rows else Text("local training only", DIM)


def _exchanges(events: list[Event]) -> list[Text]:
    rows = []
    for text, times in tally(events):
        row = Text().append(f"{time_of(times[-1].time)[:5]} ", DIM).append("· ", FAINT)
        rows.append(row.append_text(safe_text(text, DIM)).append(repeat_count(times), DIM))
    return rows


def _turns(same: list[Turn], model: ViewModel) -> Text:
    """Show the last of several consecutive turns of one kind."""
    last = same[-1]
    row = Text().append(f"{time_of(last.time)[:5]} ", DIM).append(f"{SYMBOLS.get(last.event, '·')} ", GOOD)
    parents = with_names(last.parents, model) or "no peer"
    text = TEMPLATES.get(last.event, last.event).format(parents, last.how or "locally")
    return row.append_text(safe_text(text)).append(f"{repeat_count(same)}, step {last.step}", DIM)


def _remaining(model: ViewModel) -> str:
    """Estimate the remaining time from the speed of the last five minutes."""
    node = model.status.node
    if node.state == "finished":
        return "finished"
    if not node.steps:
        return "no step limit"
    recent = [point for point in model.points if model.time - point.time < 300 and point.state == "training"]
    steps = recent[-1].step - recent[0].step if len(recent) > 1 else 0
    if steps <= 0:
        return f"{node.steps - node.step} steps"
    left = max(0, node.steps - recent[-1].step) * (recent[-1].time - recent[0].time) / steps
    return f"{max(0, node.steps - node.step)} steps, about {human_seconds(left)}"


class ChartMetric(NamedTuple):
    """A field of `Point` that can be plotted."""

    field: str
    title: str
    format: Callable[[float], str]
    higher_is_better: bool = False


ACCURACY = ChartMetric("accuracy", "accuracy", lambda y: f"{100 * y:.4g} %", higher_is_better=True)
LOSS = ChartMetric("loss", "loss", number)
TRAINING = ChartMetric("train_loss", "training loss", number)
METRICS = (ACCURACY, LOSS, TRAINING)


def default_metric(model: ViewModel) -> ChartMetric:
    """Prefer accuracy if the task reports it, since it is easier to interpret than loss."""
    return ACCURACY if any(point.accuracy is not None for point in model.points) else LOSS


def progress(
    model: ViewModel,
    width: int,
    height: int,
    *,
    metric: ChartMetric | None = None,
    window_s: float | None = None,
    alone: list[Point] | None = None,
) -> Text:
    """Plot a metric against steps. `alone` adds a solo run for comparison."""
    metric = metric or default_metric(model)
    since = model.time - window_s if window_s else 0.0
    points = [point for point in model.points if point.time >= since]
    if _is_by_minute(model, metric):
        points = [replace(one, measured_step=int(one.time - points[0].time) // 60) for one in points]
        alone = None
    local = series(points, metric)
    if len(local) < 2:
        return _placeholder(model, width, height)
    other = series(alone or [], metric)
    if window_s:
        other = [one for one in other if one[0] >= local[0][0]]
    curves = [
        ChartLine(GOOD, local, SHADE, "together" if other else ""),
        ChartLine(ALONE, other, name="alone"),
    ]
    return chart(curves, width, height, metric.format)


def _is_by_minute(model: ViewModel, metric: ChartMetric) -> bool:
    """An evaluator takes no steps to plot against."""
    return model.status.role.name == "evaluator" and metric is not TRAINING


def series(points: list[Point], metric: ChartMetric) -> list[tuple[float, float]]:
    """Return (step, value) for the first point, the last point, and every change of value."""
    all_ = [(float(_step(point, metric)), getattr(point, metric.field)) for point in points]
    known = [one for one in all_ if one[1] is not None]
    changed = [one for before, one in pairwise(known) if one[1] != before[1]]
    return sorted({*known[:1], *changed, *known[-1:]})


def _step(point: Point, metric: ChartMetric) -> int:
    """Return the step at which the value was evaluated. Older daemons do not report it."""
    return point.step if metric is TRAINING or point.measured_step is None else point.measured_step


def trend(model: ViewModel, width: int, metric: ChartMetric | None = None) -> Text:
    """Show the current and best values. A change over a few minutes would be mostly noise."""
    metric = metric or default_metric(model)
    known = [value for point in model.points if (value := getattr(point, metric.field)) is not None]
    if not known:
        return Text(metric.title)
    now = Text.assemble(f"{metric.title} ", (_exact(known[-1], metric), "bold"))
    now.append(" by minute" if _is_by_minute(model, metric) else "", DIM)
    best = max(known) if metric.higher_is_better else min(known)
    return fit([(0, now), (1, Text(f"best {_exact(best, metric)}", DIM))], width, "  ")


def _exact(value: float, metric: ChartMetric) -> str:
    return percent(value, 1) if metric is ACCURACY else number(value)


def _placeholder(model: ViewModel, width: int, height: int) -> Text:
    why = "the chart appears after two evaluations"
    if model.status.node.state == "paused":
        why = "no evaluations while paused"
    return Text("\n" * max(0, height // 2 - 1)).append(why.center(width)[:width], DIM)
