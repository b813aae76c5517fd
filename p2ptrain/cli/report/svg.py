"""Charts as SVG: few lines, each named at its end, readable on a phone, by day and by night.

Texts are escaped: `Markup.format` does it with whatever is put in.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import groupby

from markupsafe import Markup
from msgspec import Struct

WIDTH, HEIGHT = 360, 230
RIGHT, TOP, BOTTOM = 80, 14, 40
LETTER = 6.2
"""Width of one, at 12 px."""

POINTS_MAX = 240
"""More cannot be told apart on 250 px."""

BEGINNING = 0.08
"""Of the length: what happens there may leave the picture, as the first losses of a new net do. Guess."""

Point = tuple[float, float]

STYLE = """
svg { font: 12px system-ui, sans-serif; color: #6b7280; }
svg .a { color: #0072b2; } svg .b { color: #c2500a; } svg .c { color: #00805f; } svg .d { color: #9aa3af; }
svg text { fill: currentColor; stroke: #fff; stroke-width: 3px; paint-order: stroke; }
svg text.name { color: #222; }
svg rect, svg circle { fill: currentColor; } svg rect.paper { fill: #fff; } svg line { stroke: #e5e7eb; }
svg polyline { stroke: currentColor; fill: none; stroke-width: 2; stroke-linejoin: round; }
svg .thin { stroke-width: 1; opacity: .45; } svg .dashed { stroke-dasharray: 5 4; }
@media screen and (prefers-color-scheme: dark) {
  svg { color: #9aa3b2; }
  svg .a { color: #56b4e9; } svg .b { color: #f0a04b; } svg .c { color: #4cc9a0; } svg .d { color: #6b7383; }
  svg text { stroke: #14171d; } svg text.name { color: #e7e9ee; }
  svg rect.paper { fill: #14171d; } svg line { stroke: #2f3542; }
}
"""
"""Blue, orange and green of Okabe and Ito, made darker or lighter: told apart by colour-blind people too.
No CSS variables: many viewers of pictures know none, and show all in black (librsvg, Inkscape)."""


class Scale(Struct, frozen=True):
    """What stands along an axis: numbers are divided by `by` before they are written."""

    title: str
    by: float = 1.0
    ending: str = ""


TIMES = (Scale("seconds"), Scale("minutes", 60), Scale("hours", 3600), Scale("days", 86400))
SAMPLES = (Scale("samples"), Scale("thousand samples", 1e3), Scale("million samples", 1e6))
BYTES = (Scale("kB", 1e3), Scale("MB", 1e6), Scale("GB", 1e9))
SHARE = Scale("", 0.01, " %")
PLAIN = Scale("")


class Line(Struct, frozen=True):
    """One line, or one dot. A point whose value is NaN is a gap. style: classes of `STYLE`."""

    points: Sequence[Point]
    style: str = "a"
    name: str = ""


class Chart(Struct, frozen=True):
    """Lines over a common axis, which begins at 0; later ones lie above. x: unit along the bottom.

    note: below the title of a standalone picture.
    """

    title: str
    lines: Sequence[Line]
    x: Scale
    y: Scale
    note: str = ""


def fitting(scales: Sequence[Scale], highest: float, more: str = "") -> Scale:
    """Choose the unit in which there are a few of them, and say what they measure."""
    one = next((scale for scale in reversed(scales) if highest >= 2.5 * scale.by), scales[0])
    return Scale(f"{one.title} {more}".strip(), one.by, one.ending)


def ticks(low: float, high: float, count: int = 4) -> list[float]:
    """Return round numbers between two others, about so many."""
    rough = (high - low) / count or 1.0
    power = 10.0 ** math.floor(math.log10(rough))
    step = next(power * factor for factor in (1, 2, 2.5, 5, 10) if power * factor >= rough * 0.999)
    first, last = math.ceil(low / step - 1e-9), math.floor(high / step + 1e-9)
    return [step * number for number in range(first, last + 1)]


def tag(name: str, text: object = "", **attributes: object) -> Markup:
    """Write an element; everything in it is escaped. `class_` is `class`, `text_anchor` is `text-anchor`."""
    named = [(key.rstrip("_").replace("_", "-"), value) for key, value in attributes.items()]
    written = [
        Markup(' {}="{}"').format(key, f"{value:.5g}" if isinstance(value, float) else value)
        for key, value in named
    ]
    return Markup("<{}{}>{}</{}>").format(name, Markup("").join(written), text, name)


def svg(width: float, height: float, parts: Iterable[Markup], *, standalone: bool = False) -> Markup:
    """Put parts into a picture."""
    inside = Markup("\n").join(parts)
    if standalone:
        paper = tag("rect", class_="paper", width="100%", height="100%")
        inside = tag("style", Markup(STYLE)) + paper + inside  # noqa: S704 - a constant
    return tag("svg", inside, xmlns="http://www.w3.org/2000/svg", viewBox=f"0 0 {width} {height}", role="img")


def draw(chart: Chart, *, standalone: bool = False) -> Markup:
    """Draw a chart; a standalone one is a file of its own, larger, with its title and style."""
    if all(len(line.points) < 2 for line in chart.lines):
        return tag("p", "Not enough was measured yet.", class_="none")
    width, height, top = (2 * WIDTH, 2 * HEIGHT, 60) if standalone else (WIDTH, HEIGHT, TOP)
    right = width - max(RIGHT, *(16 + LETTER * len(line.name) for line in chart.lines))
    (last, low, high), x, y = bounds(chart), chart.x, chart.y
    levels = {value: f"{_short(value)}{y.ending}" for value in ticks(low / y.by, high / y.by, height // 55)}
    left = 10 + 7 * max(map(len, levels.values()))  # digits are wider than letters

    def place(at: float, value: float) -> Point:
        up = (height - top - BOTTOM) * (value - low) / (high - low)
        return round(left + (right - left) * at / last, 1), round(height - BOTTOM - up, 1)

    parts = [tag("title", chart.title)]
    if standalone:
        parts.append(tag("text", chart.title, class_="name", x=left, y=22, font_size=17))
        parts.append(tag("text", chart.note, x=left, y=42))
    for value, label in levels.items():
        across, up = place(0.0, value * y.by)
        parts.append(tag("line", x1=across, y1=up, x2=right, y2=up))
        parts.append(tag("text", label, x=across - 6, y=up + 4, text_anchor="end"))
    for value in ticks(0.0, last / x.by, width // 90):
        across, up = place(value * x.by, low)
        parts.append(tag("text", _short(value), x=across, y=up + 16, text_anchor="middle"))
    parts.append(tag("text", x.title, x=(left + right) / 2, y=height - 6, text_anchor="middle"))
    frame = {"x": left, "y": top, "width": right - left, "height": height - top - BOTTOM}
    view = " ".join(map(str, frame.values()))
    lines = [shape for line in chart.lines if len(line.points) > 1 for shape in _drawn(line, place)]
    parts.append(tag("svg", Markup("").join(lines), viewBox=view, **frame))  # cuts what lies outside
    dots = [(line.style, place(*line.points[0])) for line in chart.lines if len(line.points) == 1]
    parts += [tag("circle", class_=style, cx=across, cy=up, r=4) for style, (across, up) in dots]
    ends = [(place(*runs(line.points)[-1][-1]), line) for line in chart.lines if line.name and line.points]
    return svg(width, height, [*parts, *_names(ends)], standalone=standalone)


def bounds(chart: Chart) -> tuple[float, float, float]:
    """Return the end of the axis, and the lowest and highest value that must be seen."""
    known = [point for line in chart.lines for point in line.points if not math.isnan(point[1])]
    first, last = min(at for at, _ in known), max(at for at, _ in known)
    values = [value for at, value in known if at >= first + BEGINNING * (last - first)]
    low, high = min(values), max(values)
    margin = 0.04 * (high - low) or abs(high) * 0.1 or 1.0
    return last or 1.0, max(0.0, low - margin) if low >= 0 else low - margin, high + margin


def runs(points: Sequence[Point]) -> list[list[Point]]:
    """Cut at the gaps."""
    grouped = groupby(points, lambda point: math.isnan(point[1]))
    return [list(run) for gap, run in grouped if not gap]


def shortened(text: str, letters: int) -> str:
    """Cut a name that is too long for its place."""
    return text if len(text) <= letters else f"{text[: letters - 1]}…"


def _drawn(line: Line, place: Callable[[float, float], Point]) -> Iterator[Markup]:
    for run in runs(line.points):
        path = " ".join("{},{}".format(*place(*point)) for point in _thinned(run))
        yield tag("polyline", class_=line.style, points=path)


def _names(ends: list[tuple[Point, Line]]) -> list[Markup]:
    """Write names beside the ends of lines, at least a line of text apart."""
    parts, lowest = [], -math.inf
    for (across, up), line in sorted(ends, key=lambda end: end[0][1]):
        lowest = max(up + 4, lowest + 14)
        parts.append(tag("text", line.name, class_=line.style.partition(" ")[0], x=across + 6, y=lowest))
    return parts


def _thinned(run: Sequence[Point]) -> list[Point]:
    """Replace neighbours by their mean, where there are too many; the last one stays."""
    size = -(-len(run) // POINTS_MAX)
    if size <= 1:
        return list(run)
    groups = [run[at : at + size] for at in range(0, len(run), size)]
    means = [(sum(at for at, _ in g) / len(g), sum(value for _, value in g) / len(g)) for g in groups]
    return [*means, run[-1]]


def _short(value: float) -> str:
    return f"{value:.10g}" if abs(value) < 1e4 else f"{value:,.0f}"
