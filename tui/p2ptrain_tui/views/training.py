"""How well it goes: curves of a metric over steps, and its best value.

What is trained, how the time went, and from whom the own weights descend.
"""

from collections.abc import Callable
from itertools import groupby, pairwise
from typing import NamedTuple

from rich.text import Text

from p2ptrain.control.api import Event, Point, Turn
from p2ptrain.control.formatting import human_seconds, number
from p2ptrain_tui.model import Story
from p2ptrain_tui.theme import ALONE, DIM, FAINT, GOOD, OTHER, SHADE, WARN
from p2ptrain_tui.views.charts import Curve, bar, chart
from p2ptrain_tui.views.text import MEETINGS, again, count, fit, labelled, lines, named, said, tally, time_of

SIGNS = {"restarted": "○", "adopted": "◆", "caught_up": "▲", "result": "✔"}
WORDS = {
    "restarted": "began anew ({1})",
    "adopted": "weights of {0}",
    "caught_up": "caught up with the swarm",
    "result": "the result, of {0}",
}
"""For each kind of turn; 0: the peers whose weights they were, 1: how."""


def card(story: Story, width: int, height: int) -> Text:
    """Say what is trained, and how."""
    swarm, node = story.status.swarm, story.status.node
    rows = [
        labelled("task", said(swarm.task)),
        labelled("strategy", said(swarm.strategy)),
        labelled("size", f"{count(node.parameters)} parameters, sent as {swarm.codec}"),
        labelled("best", f"loss {number(node.best_loss)}"),
        labelled("saved", f"step {node.saved_step}"),
        labelled("to go", _to_go(story)),
    ]
    if node.test_loss is not None or node.test_accuracy is not None:
        accuracy = f", {100 * node.test_accuracy:.2f} %" if node.test_accuracy is not None else ""
        rows.insert(0, labelled("test", Text(f"loss {number(node.test_loss)}{accuracy}", f"bold {GOOD}")))
    return lines(*rows[:height], width=width)


def work(story: Story, width: int, height: int) -> Text:
    """Draw how the time since the start was spent: training, exchanging, waiting."""
    last = story.points[-1] if story.points else None
    total = story.status.uptime_s
    if last is None or not total or not last.compute_s:
        return Text("nothing is known yet", DIM)
    parts = (("trains", last.compute_s, GOOD), ("exchanges", last.exchange_s, OTHER))
    waits = max(0.0, total - last.compute_s - last.exchange_s)
    rows = []
    for name, seconds, tone in (*parts, ("waits", waits, WARN)):
        share = seconds / total
        rows.append(labelled(name, bar(share, max(4, width - 18), tone).append(f" {100 * share:3.0f} %")))
    return lines(*rows[:height], width=width)


def descent(story: Story, width: int, height: int) -> Text:
    """Write the turns of the own weights, and between them the meetings with others', the newest below."""
    happenings: list[Turn | Event] = [*story.turns]
    happenings += [event for event in story.events if event.name in MEETINGS and event.name not in WORDS]
    rows = []
    for is_turn, group in groupby(sorted(happenings, key=_time), key=_is_turn):
        if is_turn:
            turns = [one for one in group if isinstance(one, Turn)]
            rows += [_turns(list(same), story) for _, same in groupby(turns, key=lambda turn: turn.event)]
        else:
            rows += _met([one for one in group if isinstance(one, Event)])
    return lines(*rows[-height:], width=width) if rows else Text("only from the own steps", DIM)


def _time(one: Turn | Event) -> float:
    return one.time


def _is_turn(one: Turn | Event) -> bool:
    return isinstance(one, Turn)


def _met(meetings: list[Event]) -> list[Text]:
    rows = []
    for words, times in tally(meetings):
        row = Text().append(f"{time_of(times[-1].time)[:5]} ", DIM).append("· ", FAINT)
        rows.append(row.append_text(said(words, DIM)).append(again(times), DIM))
    return rows


def _turns(same: list[Turn], story: Story) -> Text:
    """Write the last of some turns of one kind."""
    last = same[-1]
    row = Text().append(f"{time_of(last.time)[:5]} ", DIM).append(f"{SIGNS.get(last.event, '·')} ", GOOD)
    parents = named(last.parents, story) or "nobody"
    words = WORDS.get(last.event, last.event).format(parents, last.how or "own start")
    return row.append_text(said(words)).append(f"{again(same)}, step {last.step}", DIM)


def _to_go(story: Story) -> str:
    """Say how long the rest takes at the pace of the last minutes."""
    node = story.status.node
    if node.state == "finished":
        return "nothing: finished"
    if not node.steps:
        return "no end is set"
    recent = [point for point in story.points if story.time - point.time < 300 and point.state == "training"]
    steps = recent[-1].step - recent[0].step if len(recent) > 1 else 0
    if steps <= 0:
        return f"{node.steps - node.step} steps"
    left = max(0, node.steps - recent[-1].step) * (recent[-1].time - recent[0].time) / steps
    return f"{max(0, node.steps - node.step)} steps, about {human_seconds(left)}"


WINDOWS: dict[str, float | None] = {"all": None, "6 h": 6 * 3600.0, "1 h": 3600.0, "15 min": 900.0}


class Metric(NamedTuple):
    """Something that a curve shows. field: of `Point`; rises: more is better."""

    field: str
    title: str
    write: Callable[[float], str]
    rises: bool = False


ACCURACY = Metric("accuracy", "accuracy", lambda y: f"{100 * y:.4g} %", rises=True)
LOSS = Metric("loss", "loss", lambda y: f"{y:.4g}")
TRAINING = Metric("train_loss", "loss in training", lambda y: f"{y:.4g}")
METRICS = (ACCURACY, LOSS, TRAINING)


def best_metric(story: Story) -> Metric:
    """Return what people understand best of what a task measures."""
    return ACCURACY if any(point.accuracy is not None for point in story.points) else LOSS


def progress(
    story: Story,
    width: int,
    height: int,
    *,
    metric: Metric | None = None,
    window_s: float | None = None,
    alone: list[Point] | None = None,
) -> Text:
    """Draw a metric over the steps; `alone`: of a run without others, to compare."""
    metric = metric or best_metric(story)
    since = story.time - window_s if window_s else 0.0
    own = series([point for point in story.points if point.time >= since], metric)
    if len(own) < 2:
        return _nothing_yet(story, width, height)
    other = series(alone or [], metric)
    if window_s:
        other = [one for one in other if one[0] >= own[0][0]]
    curves = [Curve(GOOD, own, SHADE, "together" if other else ""), Curve(ALONE, other, name="alone")]
    return chart(curves, width, height, metric.write)


def series(points: list[Point], metric: Metric) -> list[tuple[float, float]]:
    """Return (step, value) wherever the value was measured anew, and the last one."""
    all_ = [(float(_step(point, metric)), getattr(point, metric.field)) for point in points]
    known = [one for one in all_ if one[1] is not None]
    anew = [one for before, one in pairwise(known) if one[1] != before[1]]
    return sorted({*known[:1], *anew, *known[-1:]})


def _step(point: Point, metric: Metric) -> int:
    """Return after how many steps it was measured; an older daemon does not say."""
    return point.step if metric is TRAINING or point.measured_step is None else point.measured_step


def trend(story: Story, width: int, metric: Metric | None = None) -> Text:
    """Write the value now, and the best so far: a change over minutes would be mostly noise."""
    metric = metric or best_metric(story)
    known = [value for point in story.points if (value := getattr(point, metric.field)) is not None]
    if not known:
        return Text(metric.title)
    now = Text.assemble(f"{metric.title} ", (_exact(known[-1], metric), "bold"))
    best = max(known) if metric.rises else min(known)
    return fit([(0, now), (1, Text(f"best {_exact(best, metric)}", DIM))], width, "  ")


def _exact(value: float, metric: Metric) -> str:
    return f"{100 * value:.1f} %" if metric is ACCURACY else number(value)


def _nothing_yet(story: Story, width: int, height: int) -> Text:
    why = "a curve begins with the second measurement"
    if story.status.node.state == "paused":
        why = "nothing is measured while paused"
    return Text("\n" * max(0, height // 2 - 1)).append(why.center(width)[:width], DIM)
