"""A report's charts: loss, accuracy, contributions, time online, time breakdown and connections."""

import math
from collections.abc import Sequence
from itertools import groupby
from typing import NamedTuple

from markupsafe import Markup
from msgspec import Struct

from p2ptrain.display.formatting import lasting, percentages, round_trip
from p2ptrain.display.svg import (
    BYTES,
    PLAIN,
    SAMPLES,
    SHARE,
    TIMES,
    WIDTH,
    AxisScale,
    Chart,
    ChartCurve,
    choose_scale,
    svg,
    tag,
    ticks,
    truncate,
)
from p2ptrain.operations.results.report_data import PeerActivity, ReportPoint, TimeSpent, since_last_step

ROWS_MAX = 16
"""Members beyond this number are grouped together."""

NAME_WIDTH, ROW_HEIGHT = 112, 22
NAME_CHARS = 16


class _Axis(NamedTuple):
    """A horizontal axis, which shows one `field` of `ReportPoint`."""

    name: str
    field: str
    scales: Sequence[AxisScale]
    suffix: str


AXES = (
    _Axis("time", "seconds", TIMES, "since the start"),
    _Axis("samples", "samples", SAMPLES, "trained on here"),
    _Axis("traffic", "bytes", BYTES, "sent and received"),
)


class ReportLink(Struct, frozen=True):
    """A connection to a peer. `way` is `direct`, `punched` or `relay`; `rtt_s` is None until measured."""

    name: str
    way: str
    rtt_s: float | None


def curves(moments: Sequence[ReportPoint]) -> list[Chart]:
    """Return three loss charts followed by three accuracy charts."""
    return [_loss(moments, axis) for axis in AXES] + [_accuracy(moments, axis) for axis in AXES]


def _loss(moments: Sequence[ReportPoint], axis: _Axis) -> Chart:
    training = ChartCurve(_changes(moments, axis, "train_loss"), "d", "training")
    held_out = ChartCurve(_changes(moments, axis, "loss"), "a", "held out")
    return Chart(f"Loss over {axis.name}", [training, held_out], _scale(moments, axis), PLAIN)


def _accuracy(moments: Sequence[ReportPoint], axis: _Axis) -> Chart:
    lines = [ChartCurve(_changes(moments, axis, "accuracy"), "a", "held out")]
    tested = _changes(since_last_step(moments), axis, "test_accuracy")
    result = [point for point in tested if not math.isnan(point[1])]
    if result:
        lines.append(ChartCurve(result[:1], "b", f"test {100 * result[0][1]:.1f} %"))
    return Chart(f"Accuracy over {axis.name}", lines, _scale(moments, axis), SHARE)


def _scale(moments: Sequence[ReportPoint], axis: _Axis) -> AxisScale:
    return choose_scale(axis.scales, getattr(moments[-1], axis.field), axis.suffix)


def _changes(moments: Sequence[ReportPoint], axis: _Axis, field: str) -> list[tuple[float, float]]:
    """Return a field's curve without the values that the history repeats between evaluations."""
    points: list[tuple[float, float, float | None]] = []
    for moment in moments:
        at, value = getattr(moment, axis.field), getattr(moment, field)
        if moment.gap and axis.name == "time":
            points.append((at, math.nan, None))
        if value is not None:
            # An accuracy can be measured twice, and only a new loss tells that from a repeat.
            points.append((at, value, moment.loss if field == "accuracy" else None))
    return [
        (at, value) for at, value, _ in (next(group) for _, group in groupby(points, lambda one: one[1:]))
    ]


def shares(peers: Sequence[PeerActivity]) -> list[tuple[str, int, float]]:
    """Return the name, samples and percentage of each member that trains, this node first."""
    peers = [peer for peer in peers if peer.trains]
    shown, rest = _top_contributors(peers)
    rows = [(peer.peer, peer.name, peer.samples) for peer in shown]
    rows += [("", f"{len(peers) - len(shown)} others", rest)] if rest else []
    by_id = sorted(rows)  # ties are then rounded the same way in every member's report
    rounded = dict(zip(by_id, percentages([count for _, _, count in by_id]), strict=True))
    return [(row[1], row[2], rounded[row]) for row in rows]


def samples(peers: Sequence[PeerActivity]) -> Markup:
    """Draw how much each member trained."""
    rows = shares(peers)
    longest = (WIDTH - NAME_WIDTH - 92) / max(1, *(count for _, count, _ in rows))
    parts = []
    for index, (name, count, share) in enumerate(rows):
        py, width = ROW_HEIGHT * index, max(1.0, count * longest)
        style = "d" if index else "a"
        parts.append(_name(name, py, is_own=not index))
        parts.append(tag("rect", class_=style, x=NAME_WIDTH, y=py + 4, width=width, height=14, rx=2))
        label = f"{_count(count)} · {share:.0f} %"
        parts.append(tag("text", label, x=NAME_WIDTH + width + 6, y=py + 15))
    return svg(WIDTH, ROW_HEIGHT * len(rows) + 4, parts)


def bars(rows: Sequence[tuple[str, float, str]], whole: float) -> Markup:
    """Draw a bar for each name, value and label. One of the value `whole` fills the width."""
    parts = []
    for index, (name, value, label) in enumerate(rows):
        py, width = ROW_HEIGHT * index, max(1.0, (WIDTH - NAME_WIDTH - 64) * value / (whole or 1.0))
        parts.append(_name(name, py, is_own=False))
        parts.append(tag("rect", class_="a", x=NAME_WIDTH, y=py + 4, width=width, height=14, rx=2))
        parts.append(tag("text", label, x=NAME_WIDTH + width + 6, y=py + 15))
    return svg(WIDTH, ROW_HEIGHT * len(rows) + 4, parts)


def presence(peers: Sequence[PeerActivity], end: float) -> Markup:
    """Draw when each member was online."""
    shown, _ = _top_contributors(peers)
    scale, room = choose_scale(TIMES, end, "since the start"), WIDTH - NAME_WIDTH - 8
    height = ROW_HEIGHT * len(shown)

    def to_x(seconds: float) -> float:
        return NAME_WIDTH + room * min(max(seconds, 0.0), end) / (end or 1)

    parts = []
    for value in ticks(0, end / scale.by):
        at = to_x(value * scale.by)
        parts.append(tag("line", x1=at, y1=0, x2=at, y2=height))
        parts.append(tag("text", f"{value:g}", x=at, y=height + 14, text_anchor="middle"))
    for index, peer in enumerate(shown):
        py, style = ROW_HEIGHT * index, "c" if index else "a"
        parts.append(_name(peer.name, py, is_own=not index))
        for since, to in peer.there:
            width = max(to_x(to) - to_x(since), 1.5)
            parts.append(tag("rect", class_=style, x=to_x(since), y=py + 6, width=width, height=10, rx=2))
    parts.append(tag("text", scale.title, x=NAME_WIDTH + room / 2, y=height + 30, text_anchor="middle"))
    return svg(WIDTH, height + 36, parts)


def time_spent(spent: TimeSpent) -> Markup:
    """Draw the running time as a stacked bar with a legend."""
    kinds = [
        ("training", spent.training, "a"),
        ("exchanging weights", spent.exchange, "b"),
        ("starting and waiting", spent.waiting, "d"),
        ("paused", spent.paused, "c"),
    ]
    parts, px, py = [], 0.0, 44
    rounded = percentages([seconds for _, seconds, _ in kinds], 1)
    for (name, seconds, style), percent in zip(kinds, rounded, strict=True):
        if not seconds:
            continue
        share = seconds / spent.total
        parts.append(tag("rect", class_=style, x=px, y=0, width=share * WIDTH, height=22))
        parts.append(tag("rect", class_=style, x=0, y=py - 9, width=10, height=10, rx=2))
        parts.append(tag("text", name, class_="name", x=18, y=py))
        label = f"{percent:.1f} % · {lasting(seconds)}"
        parts.append(tag("text", label, x=WIDTH, y=py, text_anchor="end"))
        px, py = px + share * WIDTH, py + 20
    return svg(WIDTH, py - 12, parts)


def topology(own: str, links: Sequence[ReportLink]) -> Markup:
    """Draw this node in the centre, surrounded by its connected peers."""
    height, middle, shown = 210, WIDTH / 2, links[:ROWS_MAX]
    lines, labels = [], []
    for index, link in enumerate(shown):
        angle = 2 * math.pi * index / len(shown)
        x, y = middle + 80 * math.cos(angle), height / 2 + 74 * math.sin(angle)
        style = "b dashed" if link.way == "relay" else "a"
        points = f"{middle:.0f},{height / 2:.0f} {x:.0f},{y:.0f}"
        lines.append(tag("polyline", class_=style, points=points))
        labels.append(tag("circle", class_=style, cx=x, cy=y, r=6))
        side = {"x": x + 10, "text_anchor": "start"} if x >= middle else {"x": x - 10, "text_anchor": "end"}
        rtt = f", {round_trip(link.rtt_s)}" if link.rtt_s is not None else ""
        labels.append(tag("text", truncate(link.name, 12), class_="name", y=y - 2, **side))
        labels.append(tag("text", f"{link.way}{rtt}", y=y + 12, **side))
    labels.append(tag("circle", class_="c", cx=middle, cy=height / 2, r=9))
    own = truncate(own, NAME_CHARS)
    labels.append(tag("text", own, class_="name", x=middle, y=height / 2 + 24, text_anchor="middle"))
    return svg(WIDTH, height, [*lines, *labels])


def _top_contributors(peers: Sequence[PeerActivity]) -> tuple[list[PeerActivity], int]:
    """Return this node and the largest contributors, and the total samples of the rest."""
    shown = [*peers[:1], *sorted(peers[1:], key=lambda peer: -peer.samples)][:ROWS_MAX]
    return shown, sum(peer.samples for peer in peers) - sum(peer.samples for peer in shown)


def _name(name: str, py: float, *, is_own: bool) -> Markup:
    style = "a" if is_own else "name"
    return tag(
        "text", truncate(name, NAME_CHARS), class_=style, x=NAME_WIDTH - 8, y=py + 15, text_anchor="end"
    )


def _count(number: float) -> str:
    for by, ending in ((1e9, " G"), (1e6, " M"), (1e3, " k")):
        if number >= by:
            return f"{number / by:.3g}{ending}"
    return f"{number:.0f}"
