"""Views of training: run details, time spent, lineage and learning curves."""

import textwrap
from collections.abc import Callable
from itertools import groupby
from typing import NamedTuple

from msgspec.structs import replace
from rich.text import Text

from p2ptrain.control.api import Event, Point, Turn
from p2ptrain.display import overview, roster, scores
from p2ptrain.display.formatting import milestone, number, percent, percentages
from p2ptrain.display.progress import ago, is_old, measured, progress_of, quality, sample_age, sentence
from p2ptrain.display.run_status import Notice, adoption
from p2ptrain.display.scores import metrics_in
from p2ptrain.protocol.manifest import AUTO
from p2ptrain.tui.connection import ViewModel
from p2ptrain.tui.theme import ALONE, DIM, FAINT, GOOD, OTHER, SHADE, WARN
from p2ptrain.tui.views import run as views_run
from p2ptrain.tui.views.charts import ChartLine, bar, chart
from p2ptrain.tui.views.common import (
    EXCHANGE_EVENTS,
    count,
    dated,
    fit,
    labelled,
    lines,
    newest,
    repeat_count,
    safe_text,
    tally,
)

SYMBOLS = {"restarted": "○", "adopted": "◆", "caught_up": "▲", "result": "✔"}
TEMPLATES = {
    "restarted": "restarted ({1})",
    "adopted": "{2}",
    "caught_up": "caught up with the swarm",
    "result": "final weights from {0}",
}
"""A template for each kind of `Turn`: {0} is `parents`, {1} is `how`, and {2} says how those were adopted."""

ONE_MODEL = ("diloco", "pipeline")
"""Under these strategies, members work on the same weights from the first step."""

PARTNERS_SHOWN = 3

GOAL_BAR_WIDTH = 24

WINDOWS: dict[str, float | None] = {"all": None, "6 h": 6 * 3600.0, "1 h": 3600.0, "15 min": 900.0}


def goal(model: ViewModel, width: int, height: int) -> Text:
    """Show how far the run has come and when it will end."""
    run = progress_of(model.status)
    is_stale = not run.is_finished and run.ends is None and is_old(run.advanced, model.time)
    text = Text().append(sentence(run, model.time), DIM if is_stale else "")
    room = min(GOAL_BAR_WIDTH, width - text.cell_len - 1)
    if not run.goal or room < 4:
        return lines(*views_run.wrapped(Notice(text.plain), DIM if is_stale else "", width), width=width)
    return bar(run.steps / run.goal, room, DIM if is_stale else GOOD).append(" ").append_text(text)


def sample(model: ViewModel, width: int, height: int) -> Text:
    """Show what the model wrote last."""
    if (written := model.status.sample) is None:
        return Text()
    style = DIM if is_old(written.time, model.time) and model.status.node.state != "finished" else ""
    rows = textwrap.wrap(" ".join(written.text.split()), max(10, width))
    return lines(*(safe_text(row, style) for row in rows[:height]), width=width)


def sample_title(model: ViewModel, width: int) -> Text:
    written = model.status.sample
    age = sample_age(written.time, model.time) if written else ""
    return fit([(0, Text("the model writes")), (1, Text(age, DIM))], width, "  ")


def _best(model: ViewModel) -> Text:
    """Show the best weights' loss, and their step if `export` takes them in place of the last."""
    result = model.status.result
    if result is None or result.weights == "last":
        return labelled("best", f"loss {number(model.status.node.best_loss)}")
    which = (
        "fetched" if result.weights == "fetched" else "best" if result.step is None else f"step {result.step}"
    )
    if result.solved_from:
        which = "adapter" if model.status.node.chats else "solved head"
    return labelled("export", f"{which}, loss {number(result.loss)} here")


def run_details(model: ViewModel, width: int, height: int) -> Text:
    swarm, node = model.status.swarm, model.status.node
    codec = "" if swarm.codec == AUTO else f", sent as {swarm.codec}"
    rows = [
        labelled("task", safe_text(swarm.task)),
        labelled("strategy", safe_text(swarm.strategy)),
        labelled("size", f"{count(node.parameters)} parameters{codec}"),
        _best(model),
        labelled("saved", f"step {node.saved_step}"),
    ]
    if node.state == "serving":  # it has no trainer to know the rest
        del rows[2:]
    if view := model.status.overview:
        rows.append(labelled("trains", safe_text(overview.subject(view))))
    if node.test_loss is not None or node.test_accuracy is not None:
        run = progress_of(model.status)
        result = quality(
            node.test_loss, node.test_accuracy, is_text=run.is_text, token_bytes=run.test_token_bytes
        )
        rows.insert(
            0,
            labelled(
                "own test" if node.has_own_data and node.peers else "test", Text(result, f"bold {GOOD}")
            ),
        )
    return lines(*rows[:height], width=width)


def time_spent(model: ViewModel, width: int, height: int) -> Text:
    """Show the shares of uptime spent training, exchanging and waiting."""
    last = model.points[-1] if model.points else None
    total = model.status.uptime_s
    if last is None or not total or not last.compute_s:
        return Text("no data yet", DIM)
    parts = ("training", GOOD), ("exchanges", OTHER), ("waiting", WARN)
    waits = max(0.0, total - last.compute_s - last.exchange_s)
    shares = percentages([last.compute_s, last.exchange_s, waits])
    rows = [
        labelled(name, bar(share / 100, max(4, width - 18), style).append(f" {share:3.0f} %"))
        for (name, style), share in zip(parts, shares, strict=True)
    ]
    return lines(*rows[:height], width=width)


def milestones(model: ViewModel, width: int, height: int) -> Text:
    """Show as many of the latest milestones as fit, newest last."""
    entries = [(Text("✔ ", GOOD), safe_text(milestone(one))) for one in model.status.milestones]
    return newest(entries, width, height)


def lineage(model: ViewModel, width: int, height: int) -> Text:
    """Show restarts, adoptions and exchanges of weights, newest last."""
    history: list[Turn | Event] = [*model.turns]
    history += [
        event for event in model.events if event.name in EXCHANGE_EVENTS and event.name not in TEMPLATES
    ]
    entries = []
    for kind, group in groupby(sorted(history, key=lambda one: one.time), key=type):
        if kind is Turn:
            turns = [one for one in group if isinstance(one, Turn)]
            alike = groupby(turns, key=lambda turn: (turn.event, turn.parents))
            entries += [_turns(list(same), model) for _, same in alike]
        else:
            entries += _exchanges([one for one in group if isinstance(one, Event)])
    # Rounds and summaries are no events, and an exchange may be older than the events that are kept.
    if (not entries or model.status.swarm.strategy in ONE_MODEL) and (shared := _shared(model)):
        entries.append((Text("● ", GOOD), safe_text(shared)))
    return newest(entries, width, height) if entries else Text("local training only", DIM)


def _shared(model: ViewModel) -> str:
    """Say who else has trained the weights; empty if nobody has."""
    status = model.status
    if status.result is not None and status.result.solved_from:
        is_text = progress_of(status).is_text
        return scores.solved(status.result.solved_from, status.swarm.examples, is_text=is_text)
    if status.swarm.strategy not in ONE_MODEL and not any(point.rounds for point in model.points):
        return ""
    others = {one.peer: one.name or one.short for one in status.node.peers if one.samples}
    others |= {one.peer: roster.name_of(one) for one in roster.members(status)[1:] if one.samples}
    names = sorted(others.values())
    if not names:  # their reports may be yet to come
        return "the swarm's model" if status.node.peers else ""
    if len(names) > PARTNERS_SHOWN:
        return f"trained together with {len(names)} members"
    return f"trained together with {', '.join(names)}"


def _exchanges(events: list[Event]) -> list[tuple[Text, Text]]:
    return [
        (dated(times[-1].time, "·", FAINT), safe_text(text + repeat_count(times), DIM))
        for text, times in tally(events)
    ]


def _turns(same: list[Turn], model: ViewModel) -> tuple[Text, Text]:
    """Show the last of several consecutive turns of one kind, with the same parents."""
    last = same[-1]
    names = model.names | {"own": "this computer"}
    parents = ", ".join(names.get(one, one) for one in last.parents.split(", ")) or "no peer"
    adopted = adoption(parents, model.status.swarm.strategy)
    text = safe_text(TEMPLATES.get(last.event, last.event).format(parents, last.how or "locally", adopted))
    text.append(f"{repeat_count(same)}, step {last.step}", DIM)
    return dated(last.time, SYMBOLS.get(last.event, "·"), GOOD), text


class ChartMetric(NamedTuple):
    """A field of `Point` that can be plotted, or one of the task's own metrics if `field` is `metrics`."""

    field: str
    title: str
    format: Callable[[float], str]
    higher_is_better: bool | None = False

    def of(self, point: Point) -> float | None:
        value: float | None = (
            metrics_in(point).get(self.title) if self.field == "metrics" else getattr(point, self.field)
        )
        return value


ACCURACY = ChartMetric("accuracy", "accuracy", lambda y: f"{100 * y:.4g} %", higher_is_better=True)
LOSS = ChartMetric("loss", "loss", number)
TRAINING = ChartMetric("train_loss", "training loss", number)


def metrics_of(model: ViewModel) -> list[ChartMetric]:
    """Return all that can be plotted. Only `best_by` tells whether more of an own metric is better."""
    status = model.status
    best_by = status.swarm.best_by
    better = {best_by.removeprefix("-"): not best_by.startswith("-")}
    own = [ChartMetric("metrics", name, number, better.get(name)) for name in status.node.metrics]
    has_accuracy = not progress_of(status).is_text and (status.node.accuracy is not None or not own)
    return [LOSS, *own, *[ACCURACY] * has_accuracy, TRAINING]


def default_metric(model: ViewModel) -> ChartMetric:
    """Return the loss: every task has one, and it still moves when the accuracy no longer does."""
    return LOSS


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
    """Return whether to plot against time. An evaluator takes no steps to plot against."""
    return model.status.role.name == "evaluator" and metric is not TRAINING


def series(points: list[Point], metric: ChartMetric) -> list[tuple[float, float]]:
    """Return (step, value) for each measurement. Points repeat the last one until there is another."""
    known = [point for point in points if metric.of(point) is not None]
    # An accuracy can be measured twice, and only a new loss tells that from a repeat.
    runs = groupby(known, lambda one: one.train_loss if metric is TRAINING else (one.loss, one.accuracy))
    first = (next(run) for _, run in runs)
    return sorted({(float(_step(point, metric)), metric.of(point) or 0.0) for point in first})


def _step(point: Point, metric: ChartMetric) -> int:
    """Return the step at which the value was evaluated. A recording may lack it."""
    return point.step if metric is TRAINING or point.measured_step is None else point.measured_step


def trend(model: ViewModel, width: int, metric: ChartMetric | None = None) -> Text:
    """Show the current and best values. A change over a few minutes would be mostly noise."""
    metric = metric or default_metric(model)
    known = [value for point in model.points if (value := metric.of(point)) is not None]
    if not known:
        return Text(metric.title)
    time = None if metric is TRAINING else measured(progress_of(model.status))
    style = DIM if is_old(time, model.time) else "bold"
    now = Text.assemble(f"{metric.title} ", (_exact(known[-1], metric), style))
    now.append(f" ({age})" if (age := ago(time, model.time)) else "", DIM)
    now.append(" by minute" if _is_by_minute(model, metric) else "", DIM)
    if metric.higher_is_better is None:
        return fit([(0, now)], width)
    best = max(known) if metric.higher_is_better else min(known)
    return fit([(0, now), (1, Text(f"best {_exact(best, metric)}", DIM))], width, "  ")


def _exact(value: float, metric: ChartMetric) -> str:
    return percent(value, 1) if metric is ACCURACY else number(value)


def _placeholder(model: ViewModel, width: int, height: int) -> Text:
    why = "the chart appears after two evaluations"
    if model.status.node.state == "paused":
        why = "no evaluations while paused"
    return Text("\n" * max(0, height // 2 - 1)).append(why.center(width)[:width], DIM)
