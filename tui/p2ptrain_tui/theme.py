"""Colours and signs. Every pair of the signal colours stays apart for colour-blind eyes (Okabe and Ito).

A colour never stands alone: a sign and a word say the same.

Other characters for terminals whose font lacks braille, or knows ASCII only.

Screens always draw the same; what they drew is translated on its way to the terminal, cell for cell.
"""

from typing import Literal

from rich.segment import Segment
from textual.color import Color
from textual.filter import LineFilter
from textual.theme import Theme

Graph = Literal["braille", "block", "ascii"]
"""How curves are drawn. `ascii` replaces every other sign too."""

BRAILLE = 0x2800
_QUARTERS = " ▘▝▀▖▌▞▛▗▚▐▜▄▙▟█"
"""By the quarters that are filled: 1 upper left, 2 upper right, 4 lower left, 8 lower right."""

_SIGNS = {
    "●": "*", "○": "o", "◆": "~", "▲": "^", "▼": "v", "✖": "x", "✔": "+", "‖": "=", "◌": ".", "·": ".",
    "━": "=", "─": "-", "┄": "-", "┈": ".", "│": "|", "┃": "|", "├": "|", "└": "`", "┌": ".", "┐": ".",
    "┘": "'", "╭": ".", "╮": ".", "╰": "`", "╯": "'", "█": "#", "░": ".", "▌": "#", "▐": "#", "▀": "#",
    "▄": "#", "▁": "_", "▂": "_", "▃": "-", "▅": "=", "▆": "=", "▇": "#", "↑": "^", "↓": "v", "→": ">",
    "←": "<", "…": ".", "—": "-", "–": "-", "×": "x", "▔": "-", "▎": "|", "▊": "|", "▕": "|", "▏": "|",
    "▍": "|", "▋": "|", "▉": "#", "⏎": "<", "°": "'", "╸": "-", "╺": "-",
}  # fmt: skip


def _upper_left(bits: int) -> int:
    """Return the quarters of a cell in which a braille character has dots."""
    quarters = (0x03, 0x18, 0x44, 0xA0)
    return sum(1 << place for place, dots in enumerate(quarters) if bits & dots)


def _row(bits: int) -> str:
    """Return the ASCII character whose ink lies where the dots are."""
    upper, lower = bits & 0x1B, bits & 0xE4
    return ":" if upper and lower else "'" if upper else "." if lower else " "


_BLOCK = {BRAILLE + bits: _QUARTERS[_upper_left(bits)] for bits in range(256)}
_ASCII = {BRAILLE + bits: _row(bits) for bits in range(256)} | str.maketrans(_SIGNS)


class Glyphs(LineFilter):
    """Translates what is about to be shown."""

    def __init__(self, graph: Graph) -> None:
        super().__init__(enabled=graph != "braille")
        self._table = _BLOCK if graph == "block" else _ASCII

    def apply(self, segments: list[Segment], background: Color) -> list[Segment]:
        """Return the same cells in other characters."""
        return [
            Segment(segment.text.translate(self._table), segment.style, segment.control)
            for segment in segments
        ]


GROUND = "#10151b"
GOOD = "#56b4e9"
WARN = "#f0e442"
BAD = "#ff7a3d"
SHADE = "#1f4560"
OTHER = "#cc79a7"
ALONE = "#e69f00"
TEXT = "#d3dae3"
DIM = "#8391a2"
FAINT = "#3b4654"

THEME = Theme(
    name="p2ptrain",
    primary=GOOD,
    secondary=OTHER,
    accent=GOOD,
    foreground=TEXT,
    background=GROUND,
    surface="#161d25",
    panel="#202a35",
    success=GOOD,
    warning=WARN,
    error=BAD,
    dark=True,
    variables={
        "border": GOOD,
        "border-blurred": FAINT,
        "block-cursor-background": "#24405a",
        "block-cursor-foreground": "#ffffff",
        "block-cursor-blurred-background": "#1d2c3a",
        "block-cursor-blurred-foreground": TEXT,
        "scrollbar": FAINT,
        "scrollbar-background": GROUND,
        "scrollbar-corner-color": GROUND,
    },
)
