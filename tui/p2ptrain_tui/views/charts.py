"""Curves, bars and small curves in characters: braille, two by four dots a character."""

import math
from collections.abc import Callable, Sequence
from itertools import groupby, pairwise
from typing import NamedTuple

from rich.text import Text

from p2ptrain_tui.theme import DIM, FAINT

BLANK = 0x2800
_DOTS = ((0x01, 0x02, 0x04, 0x40), (0x08, 0x10, 0x20, 0x80))
"""Bits of a braille character: by column, from above."""

TICK_CELLS = 12
"""A number on the axis below takes about as much room."""

BEGINNING = 0.08
"""The first steps change everything; later ones shall be seen too, so the scale is made for them."""

CLOSEST = 0.35
"""A chart shows at least so much of the whole range."""

Levels = Sequence[float | None]
"""Heights from 0 to 1, one a column of dots; None: nothing there."""


class Curve(NamedTuple):
    """A line of a chart: its colour, (x, y) ordered by x, the colour below it, and its name, if any."""

    tone: str
    points: Sequence[tuple[float, float]]
    shade: str = ""
    name: str = ""


class Plane:
    """Dots on a field of characters. Where lines cross, the one drawn last gives the colour."""

    def __init__(self, width: int, height: int) -> None:
        self._bits = [[0] * width for _ in range(height)]
        self._tones = [[FAINT] * width for _ in range(height)]

    def draw(self, levels: Levels, tone: str, *, filled: bool = False) -> None:
        """Draw a line, or the area below it."""
        bottom = 4 * len(self._bits) - 1
        before: int | None = None
        for x, level in enumerate(levels):
            if level is None:
                before = None
                continue
            y = round((1 - min(1.0, max(0.0, level))) * bottom)
            end = bottom if filled else y if before is None else before + (y > before) - (y < before)
            for dot in range(min(y, end), max(y, end) + 1):
                self._bits[dot // 4][x // 2] |= _DOTS[x % 2][dot % 4]
                self._tones[dot // 4][x // 2] = tone
            before = y

    def row(self, number: int, empty: str = " ") -> Text:
        """Return a row of characters; `empty` stands where no line is."""
        cells = zip(self._tones[number], self._bits[number], strict=True)
        text = Text()
        for tone, run in groupby(cells, key=lambda cell: cell[0] if cell[1] else FAINT):
            text.append("".join(chr(BLANK + bits) if bits else empty for _, bits in run), tone)
        return text


def chart(curves: Sequence[Curve], width: int, height: int, write: Callable[[float], str]) -> Text:
    """Draw curves with axes; `write` turns a height into a word for the axis."""
    drawn = [curve.points for curve in curves if curve.points]
    if not drawn or height < 3 or width < 12:
        return Text()
    left, right = min(p[0][0] for p in drawn), max(p[-1][0] for p in drawn)
    low, high = _scale([point for points in drawn for point in points], left + BEGINNING * (right - left))
    rows = height - 1
    ticks = {_row(y, low, high, rows): write(y) for y in round_numbers(low, high, max(3, rows // 4))}
    margin = max(map(len, ticks.values()), default=0) + 1
    plane = Plane(width - margin, rows)
    for curve in curves:
        levels = spread(curve.points, left, right, 2 * (width - margin))
        shares = [None if y is None else (y - low) / (high - low) for y in levels]
        if curve.shade:
            plane.draw([None if y is None or y < 0 else y for y in shares], curve.shade, filled=True)
        plane.draw([None if y is None or not 0 <= y <= 1 else y for y in shares], curve.tone)
    text = Text(no_wrap=True)
    for number in range(rows):
        text.append(f"{ticks.get(number, ''):>{margin - 1}} ", DIM)
        text.append_text(plane.row(number, "┈" if number in ticks else " "))
        text.append("\n")
    told = [curve for curve in curves if curve.name and curve.points]
    names = Text().join(Text(f" ━ {curve.name}", curve.tone) for curve in told)
    numbers = _below(left, right, width - margin)[: width - margin - names.cell_len]
    return text.append(f"{'':{margin}}{numbers}", DIM).append_text(names)


def spread(points: Sequence[tuple[float, float]], left: float, right: float, columns: int) -> Levels:
    """Give each column of dots a height: the mean of the points there, else the line between neighbours."""
    if not points:
        return []
    scale = (columns - 1) / (right - left) if right > left else 0.0
    met: dict[int, list[float]] = {}
    for x, y in points:
        met.setdefault(round((x - left) * scale), []).append(y)
    known = sorted((column, sum(ys) / len(ys)) for column, ys in met.items())
    levels: list[float | None] = [None] * columns
    for (a, y), (b, z) in pairwise(known):
        for column in range(a, b):
            levels[column] = y + (z - y) * (column - a) / (b - a)
    levels[known[-1][0]] = known[-1][1]
    return levels


def small_curve(values: Sequence[float], width: int, tone: str, top: float = 0.0) -> Text:
    """Draw the last values in one row, filled; `top`: the value that fills it, at least."""
    last = values[-2 * width :]
    top = max(top, max(last, default=0.0)) or 1.0
    plane = Plane(width, 1)
    plane.draw([None] * (2 * width - len(last)) + [value / top for value in last], tone, filled=True)
    return plane.row(0)


def bar(share: float, width: int, tone: str, mark: float | None = None) -> Text:
    """Draw how much of something is used; `mark`: a share beyond which it shall not go."""
    full = round(min(1.0, max(0.0, share)) * width)
    text = Text().append("━" * full, tone).append("─" * (width - full), FAINT)
    if mark is not None and mark < 1:
        at = min(width - 1, round(mark * width))
        text = text[:at] + Text("╸", DIM) + text[at + 1 :]
    return text


def round_numbers(low: float, high: float, count: int) -> list[float]:
    """Return about so many round numbers in a range."""
    wanted = (high - low) / count
    step: float = 10 ** math.floor(math.log10(wanted))
    step *= min((1, 2, 5, 10), key=lambda factor: abs(math.log(factor * step / wanted)))
    return [n * step for n in range(math.ceil(low / step - 1e-9), math.floor(high / step + 1e-9) + 1)]


def _scale(points: list[tuple[float, float]], late: float) -> tuple[float, float]:
    """Return bounds for what comes late, but not so close that small changes look large."""
    lowest, highest = min(y for _, y in points), max(y for _, y in points)
    low, high = min(y for x, y in points if x >= late), max(y for x, y in points if x >= late)
    least = CLOSEST * (highest - lowest)
    low, high = max(lowest, min(low, high - least)), min(highest, max(high, low + least))
    margin = 0.05 * (high - low) or 0.1 * abs(high) or 1.0
    return low - margin, high + margin


def _row(y: float, low: float, high: float, rows: int) -> int:
    return round((1 - (y - low) / (high - low)) * (4 * rows - 1)) // 4


def _below(left: float, right: float, width: int) -> str:
    """Write round numbers below the places where they belong."""
    line = [" "] * width
    if right <= left:
        return "".join(line)
    for x in round_numbers(left, right, max(1, width // TICK_CELLS)):
        word = f"{x:.0f}"
        at = min(width - len(word), max(0, round((x - left) / (right - left) * (width - 1)) - len(word) // 2))
        line[at : at + len(word)] = word
    return "".join(line)
