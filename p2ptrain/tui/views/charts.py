"""Line charts, bars and sparklines, drawn in braille with 2 x 4 dots per cell."""

import math
from collections.abc import Callable, Sequence
from itertools import groupby, pairwise
from typing import NamedTuple

from rich.text import Text

from p2ptrain.tui.theme import BRAILLE, DIM, FAINT, WARN

_DOTS = ((0x01, 0x02, 0x04, 0x40), (0x08, 0x10, 0x20, 0x80))
"""The bits of a braille character, by column and then from the top."""

TICK_CELLS = 12
"""The approximate width of one x-axis label."""

WARMUP_FRACTION = 0.08
"""The y scale ignores this first fraction of the steps, whose large changes would flatten the rest."""

RANGE_FRACTION_MIN = 0.35
"""A chart shows at least this fraction of the full y range."""

Levels = Sequence[float | None]
"""One height from 0 to 1 per column of dots; None leaves a gap."""


class ChartLine(NamedTuple):
    """A line of (x, y) points sorted by x. `shade` is the colour of the area below it."""

    style: str
    points: Sequence[tuple[float, float]]
    shade: str = ""
    name: str = ""


class BrailleCanvas:
    """A grid of braille dots. Where lines cross, the last one drawn sets the colour."""

    def __init__(self, width: int, height: int) -> None:
        self._bits = [[0] * width for _ in range(height)]
        self._styles = [[FAINT] * width for _ in range(height)]

    def draw(self, levels: Levels, style: str, *, filled: bool = False) -> None:
        """Draw a line, or the area below it."""
        bottom = 4 * len(self._bits) - 1
        before: int | None = None
        for x, level in enumerate(levels):
            if level is None:
                before = None
                continue
            y = round((1 - min(1.0, max(0.0, level))) * bottom)
            end = bottom if filled else y if before is None else before + (y > before) - (y < before)
            first, last = sorted((y, end))
            for row in range(first // 4, last // 4 + 1):
                self._bits[row][x // 2] |= sum(_DOTS[x % 2][max(0, first - 4 * row) : last + 1 - 4 * row])
                self._styles[row][x // 2] = style
            before = y

    def row(self, number: int, empty: str = " ") -> Text:
        """Return one row, with `empty` in the cells that have no dots."""
        cells = zip(self._styles[number], self._bits[number], strict=True)
        text = Text()
        for style, run in groupby(cells, key=lambda cell: cell[0] if cell[1] else FAINT):
            text.append("".join(chr(BRAILLE + bits) if bits else empty for _, bits in run), style)
        return text


def chart(
    curves: Sequence[ChartLine],
    width: int,
    height: int,
    format: Callable[[float], str],
    marks: Sequence[tuple[float, str]] = (),
) -> Text:
    """Draw curves with axes. `format` makes the y-axis labels, and `marks` name places on the x-axis."""
    drawn = [curve.points for curve in curves if curve.points]
    if not drawn or height < 3 or width < 12:
        return Text()
    left, right = min(p[0][0] for p in drawn), max(p[-1][0] for p in drawn)
    low, high = _scale(
        [point for points in drawn for point in points], left + WARMUP_FRACTION * (right - left)
    )
    rows = height - 1 - bool(marks)
    ticks = {_row(y, low, high, rows): format(y) for y in tick_values(low, high, max(3, rows // 4))}
    margin = max(map(len, ticks.values()), default=0) + 1
    canvas = BrailleCanvas(width - margin, rows)
    for curve in curves:
        levels = resample(curve.points, left, right, 2 * (width - margin))
        shares = [None if y is None else (y - low) / (high - low) for y in levels]
        if curve.shade:
            canvas.draw([None if y is None or y < 0 else y for y in shares], curve.shade, filled=True)
        canvas.draw([None if y is None or not 0 <= y <= 1 else y for y in shares], curve.style)
    text = Text(no_wrap=True)
    if marks:
        text.append(f"{'':{margin}}{_marks(marks, left, right, width - margin)}\n", WARN)
    for number in range(rows):
        text.append(f"{ticks.get(number, ''):>{margin - 1}} ", DIM)
        text.append_text(canvas.row(number, "┈" if number in ticks else " "))
        text.append("\n")
    listed = [curve for curve in curves if curve.name and curve.points]
    names = Text().join(Text(f" ━ {curve.name}", curve.style) for curve in listed)
    numbers = _x_axis(left, right, width - margin)[: width - margin - names.cell_len]
    return text.append(f"{'':{margin}}{numbers}", DIM).append_text(names)


def resample(points: Sequence[tuple[float, float]], left: float, right: float, columns: int) -> Levels:
    """Resample points to one value per column, averaging within columns and interpolating between them."""
    if not points:
        return []
    scale = (columns - 1) / (right - left) if right > left else 0.0
    bins: dict[int, list[float]] = {}
    for x, y in points:
        bins.setdefault(round((x - left) * scale), []).append(y)
    known = sorted((column, sum(ys) / len(ys)) for column, ys in bins.items())
    levels: list[float | None] = [None] * columns
    for (a, y), (b, z) in pairwise(known):
        for column in range(a, b):
            levels[column] = y + (z - y) * (column - a) / (b - a)
    levels[known[-1][0]] = known[-1][1]
    return levels


def sparkline(values: Sequence[float], width: int, style: str, top: float = 0.0) -> Text:
    """Draw the latest values in one row, scaled to their maximum or to `top` if that is larger."""
    last = values[-2 * width :]
    top = max(top, max(last, default=0.0)) or 1.0
    canvas = BrailleCanvas(width, 1)
    canvas.draw([None] * (2 * width - len(last)) + [value / top for value in last], style, filled=True)
    return canvas.row(0)


def bar(share: float, width: int, style: str, mark: float | None = None) -> Text:
    """Draw a usage bar, with an optional limit at `mark`."""
    full = round(min(1.0, max(0.0, share)) * width)
    text = Text().append("━" * full, style).append("─" * (width - full), FAINT)
    if mark is not None and mark < 1:
        at = min(width - 1, round(mark * width))
        text = text[:at] + Text("╸", DIM) + text[at + 1 :]
    return text


def tick_values(low: float, high: float, count: int) -> list[float]:
    """Return about `count` round numbers within a range."""
    wanted = (high - low) / count
    step: float = 10 ** math.floor(math.log10(wanted))
    step *= min((1, 2, 5, 10), key=lambda factor: abs(math.log(factor * step / wanted)))
    return [n * step for n in range(math.ceil(low / step - 1e-9), math.floor(high / step + 1e-9) + 1)]


def _scale(points: list[tuple[float, float]], late: float) -> tuple[float, float]:
    """Return y bounds for the points from `late` on, wide enough not to exaggerate small changes."""
    # With few points, clipping all before the second would draw a long, flat top.
    late = max(x for x, _ in points if x <= late)
    lowest, highest = min(y for _, y in points), max(y for _, y in points)
    low, high = min(y for x, y in points if x >= late), max(y for x, y in points if x >= late)
    least = RANGE_FRACTION_MIN * (highest - lowest)
    low, high = max(lowest, min(low, high - least)), min(highest, max(high, low + least))
    margin = 0.05 * (high - low) or 0.1 * abs(high) or 1.0
    return low - margin, high + margin


def _row(y: float, low: float, high: float, rows: int) -> int:
    return round((1 - (y - low) / (high - low)) * (4 * rows - 1)) // 4


def _x_axis(left: float, right: float, width: int) -> str:
    line = [" "] * width
    if right <= left:
        return "".join(line)
    for x in tick_values(left, right, max(1, width // TICK_CELLS)):
        label = _short(x) if x == round(x) else ""
        at = min(
            width - len(label), max(0, round((x - left) / (right - left) * (width - 1)) - len(label) // 2)
        )
        line[at : at + len(label)] = label
    return "".join(line)


def _short(count: float) -> str:
    for size, least, letter in ((1e9, 1e9, "B"), (1e6, 1e6, "M"), (1e3, 1e4, "k")):
        if count >= least:
            return f"{count / size:g}{letter}"
    return f"{count:.0f}"


def _marks(marks: Sequence[tuple[float, str]], left: float, right: float, width: int) -> str:
    """Point at each place, with its name on whichever side has room."""
    line = [" "] * width
    shares = [(min(1.0, max(0.0, (x - left) / (right - left or 1))), name) for x, name in marks]
    columns = {round(share * (width - 1)): name for share, name in shares}
    for at in columns:
        line[at] = "▼"
    for at, name in sorted(columns.items(), reverse=True):
        label = f" {name} "
        for begin in (at + 1, at - len(label)):
            if begin >= 0 and line[begin : begin + len(label)] == [" "] * len(label):
                line[begin : begin + len(label)] = label
                break
    return "".join(line)
