"""The pictures of a report that are not curves: bars, presence, where time went, who is connected how.

Loss and accuracy, each over time, samples and traffic.

Members of a demo, each alone and all together: one picture, one sentence.
"""

import math
from collections.abc import Sequence
from itertools import groupby, pairwise
from statistics import mean
from typing import TYPE_CHECKING, NamedTuple

from markupsafe import Markup
from msgspec import Struct

from p2ptrain.cli.demo_baseline import Reached
from p2ptrain.cli.report.data import Moment, Peer, Spent, newest
from p2ptrain.cli.report.svg import (
    BYTES,
    PLAIN,
    SAMPLES,
    SHARE,
    TIMES,
    WIDTH,
    Chart,
    Line,
    Point,
    Scale,
    draw,
    fitting,
    shortened,
    svg,
    tag,
    ticks,
)
from p2ptrain.control.formatting import lasting

if TYPE_CHECKING:
    from p2ptrain.cli.demo import Result


def compare(demo: "Result", *, standalone: bool = False) -> tuple[Markup, str]:
    """Draw accuracy over the time that each computer computed; return the picture and what it says."""
    count = len(demo.peers)
    alone = [row.alone_accuracy for row in demo.peers if row.alone_accuracy is not None]
    together = [row.swarm_accuracy for row in demo.peers if row.swarm_accuracy is not None]
    lines = []
    for kind, style, name in (("alone", "b", "alone"), ("swarm", "a", f"{count} together")):
        curves = [measured(getattr(row, f"{kind}_curve")) for row in demo.peers]
        lines += [Line(curve, f"{style} thin") for curve in curves]
        lines.append(Line(middle(curves), style, name))
    highest = max((at for line in lines for at, _ in line.points), default=0.0)
    x = fitting(TIMES, highest, "of computing, on each computer")
    title = f"{demo.task} by {demo.strategy}: {count} computers, each alone and all together"
    sentence = (
        f"In a demo, after {demo.steps:,} steps each on its own part of the data, {count} computers get "
        f"{_percent(together)} of test data right together, and {_percent(alone)} on average when each "
        "trains alone."
    )
    note = "Accuracy on held-out data, as often as it was measured. Thin: each computer; thick: their mean."
    return draw(Chart(title, lines, x, SHARE, note), standalone=standalone), sentence


def measured(curve: Sequence[Reached]) -> list[Point]:
    """Return when something new was measured; the first value is that of a net that knows nothing yet."""
    known = [next(same) for _, same in groupby(curve, lambda one: one.accuracy)][1:]
    return [(one.cpu_s, one.accuracy) for one in [*known, *curve[-1:]]]


def middle(curves: list[list[Point]]) -> list[Point]:
    """Return the mean of curves, as far as all of them go; between two points a curve is straight."""
    curves = [curve for curve in curves if len(curve) > 1]
    if not curves:
        return []
    first, last = max(curve[0][0] for curve in curves), min(curve[-1][0] for curve in curves)
    places = sorted({at for curve in curves for at, _ in curve if first <= at <= last})
    return [(at, mean(_at(curve, at) for curve in curves)) for at in places]


def _at(curve: list[Point], at: float) -> float:
    for (before, low), (after, high) in pairwise(curve):
        if before <= at <= after:
            return low + (high - low) * (at - before) / ((after - before) or 1)
    return curve[-1][1]


def _percent(accuracies: list[float]) -> str:
    return f"{100 * mean(accuracies):.1f} %" if accuracies else "an unknown share"


class _Along(NamedTuple):
    """What lies along the bottom. field: of `Moment`."""

    name: str
    field: str
    scales: Sequence[Scale]
    more: str


ALONG = (
    _Along("time", "seconds", TIMES, "since the start"),
    _Along("samples", "samples", SAMPLES, "trained on here"),
    _Along("traffic", "bytes", BYTES, "sent and received"),
)


def curves(moments: Sequence[Moment]) -> list[Chart]:
    """Return six charts: three of the loss, then three of the accuracy."""
    return [_loss(moments, along) for along in ALONG] + [_accuracy(moments, along) for along in ALONG]


def _loss(moments: Sequence[Moment], along: _Along) -> Chart:
    training = Line(_measured(moments, along, "train_loss"), "d", "training")
    held_out = Line(_measured(moments, along, "loss"), "a", "held out")
    return Chart(f"Loss over {along.name}", [training, held_out], _scale(moments, along), PLAIN)


def _accuracy(moments: Sequence[Moment], along: _Along) -> Chart:
    lines = [Line(_measured(moments, along, "accuracy"), "a", "held out")]
    tested = _measured(newest(moments), along, "test_accuracy")
    result = [point for point in tested if not math.isnan(point[1])]
    if result:
        lines.append(Line(result[:1], "b", f"test {100 * result[0][1]:.1f} %"))
    return Chart(f"Accuracy over {along.name}", lines, _scale(moments, along), SHARE)


def _scale(moments: Sequence[Moment], along: _Along) -> Scale:
    return fitting(along.scales, getattr(moments[-1], along.field), along.more)


def _measured(moments: Sequence[Moment], along: _Along, field: str) -> list[tuple[float, float]]:
    """Return what was measured; until the next time the last value is repeated, which says nothing."""
    points: list[tuple[float, float]] = []
    for moment in moments:
        at, value = getattr(moment, along.field), getattr(moment, field)
        if moment.gap and along.name == "time":
            points.append((at, math.nan))
        if value is not None:
            points.append((at, value))
    measured = [next(group) for _, group in groupby(points, lambda point: point[1])]
    return measured if measured[-1:] == points[-1:] else [*measured, points[-1]]


ROWS_MAX = 16
"""Members shown one by one; the rest is counted."""

NAME_WIDTH, ROW = 112, 22
NAME_LETTERS = 16


class Link(Struct, frozen=True):
    """A connection of this computer. way: `direct`, `punched`, `relay`; rtt_s None: not measured."""

    name: str
    way: str
    rtt_s: float | None


def samples(peers: Sequence[Peer]) -> Markup:
    """Draw how much each member trained."""
    shown, rest = _most(peers)
    everyone = sum(peer.samples for peer in peers) or 1
    rows = [(peer.name, peer.samples) for peer in shown]
    rows += [(f"{len(peers) - len(shown)} others", rest)] if rest else []
    longest = (WIDTH - NAME_WIDTH - 92) / max(1, *(count for _, count in rows))
    parts = []
    for place, (name, count) in enumerate(rows):
        up, width = ROW * place, max(1.0, count * longest)
        style = "d" if place else "a"
        parts.append(_name(name, up, is_own=not place))
        parts.append(tag("rect", class_=style, x=NAME_WIDTH, y=up + 4, width=width, height=14, rx=2))
        words = f"{_count(count)} · {100 * count / everyone:.0f} %"
        parts.append(tag("text", words, x=NAME_WIDTH + width + 6, y=up + 15))
    return svg(WIDTH, ROW * len(rows) + 4, parts)


def presence(peers: Sequence[Peer], end: float) -> Markup:
    """Draw when each member was there."""
    shown, _ = _most(peers)
    scale, room = fitting(TIMES, end, "since the start"), WIDTH - NAME_WIDTH - 8
    height = ROW * len(shown)

    def across(seconds: float) -> float:
        return NAME_WIDTH + room * min(max(seconds, 0.0), end) / (end or 1)

    parts = []
    for value in ticks(0, end / scale.by):
        at = across(value * scale.by)
        parts.append(tag("line", x1=at, y1=0, x2=at, y2=height))
        parts.append(tag("text", f"{value:g}", x=at, y=height + 14, text_anchor="middle"))
    for place, peer in enumerate(shown):
        up, style = ROW * place, "c" if place else "a"
        parts.append(_name(peer.name, up, is_own=not place))
        for since, to in peer.there:
            width = max(across(to) - across(since), 1.5)
            parts.append(tag("rect", class_=style, x=across(since), y=up + 6, width=width, height=10, rx=2))
    parts.append(tag("text", scale.title, x=NAME_WIDTH + room / 2, y=height + 30, text_anchor="middle"))
    return svg(WIDTH, height + 36, parts)


def time_spent(spent: Spent) -> Markup:
    """Draw one bar of all the time, and name its parts below."""
    kinds = [
        ("training", spent.training, "a"),
        ("exchanging weights", spent.exchange, "b"),
        ("starting and waiting", spent.waiting, "d"),
        ("paused", spent.paused, "c"),
    ]
    parts, across, up = [], 0.0, 44
    for name, seconds, style in kinds:
        if not seconds:
            continue
        share = seconds / spent.all
        parts.append(tag("rect", class_=style, x=across, y=0, width=share * WIDTH, height=22))
        parts.append(tag("rect", class_=style, x=0, y=up - 9, width=10, height=10, rx=2))
        parts.append(tag("text", name, class_="name", x=18, y=up))
        words = f"{100 * share:.1f} % · {lasting(seconds)}"
        parts.append(tag("text", words, x=WIDTH, y=up, text_anchor="end"))
        across, up = across + share * WIDTH, up + 20
    return svg(WIDTH, up - 12, parts)


def topology(own: str, links: Sequence[Link]) -> Markup:
    """Draw this computer in the middle, and whom it is connected with around it."""
    height, middle, shown = 210, WIDTH / 2, links[:ROWS_MAX]
    lines, labels = [], []
    for place, link in enumerate(shown):
        angle = 2 * math.pi * place / len(shown)
        x, y = middle + 80 * math.cos(angle), height / 2 + 74 * math.sin(angle)
        style = "b dashed" if link.way == "relay" else "a"
        points = f"{middle:.0f},{height / 2:.0f} {x:.0f},{y:.0f}"
        lines.append(tag("polyline", class_=style, points=points))
        labels.append(tag("circle", class_=style, cx=x, cy=y, r=6))
        side = {"x": x + 10, "text_anchor": "start"} if x >= middle else {"x": x - 10, "text_anchor": "end"}
        rtt = f", {1000 * link.rtt_s:.0f} ms" if link.rtt_s is not None else ""
        labels.append(tag("text", shortened(link.name, 12), class_="name", y=y - 2, **side))
        labels.append(tag("text", f"{link.way}{rtt}", y=y + 12, **side))
    labels.append(tag("circle", class_="c", cx=middle, cy=height / 2, r=9))
    own = shortened(own, NAME_LETTERS)
    labels.append(tag("text", own, class_="name", x=middle, y=height / 2 + 24, text_anchor="middle"))
    return svg(WIDTH, height, [*lines, *labels])


def _most(peers: Sequence[Peer]) -> tuple[list[Peer], int]:
    """Return this computer and those who did most, and what all others did together."""
    shown = [*peers[:1], *sorted(peers[1:], key=lambda peer: -peer.samples)][:ROWS_MAX]
    return shown, sum(peer.samples for peer in peers) - sum(peer.samples for peer in shown)


def _name(name: str, up: float, *, is_own: bool) -> Markup:
    style = "a" if is_own else "name"
    return tag(
        "text", shortened(name, NAME_LETTERS), class_=style, x=NAME_WIDTH - 8, y=up + 15, text_anchor="end"
    )


def _count(number: float) -> str:
    for by, ending in ((1e9, " G"), (1e6, " M"), (1e3, " k")):
        if number >= by:
            return f"{number / by:.3g}{ending}"
    return f"{number:.0f}"
