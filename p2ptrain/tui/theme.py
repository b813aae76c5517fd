"""Colours, and fallback characters for terminals without braille or Unicode.

The signal colours are safe for colour-blind users (Okabe and Ito), and always come with a symbol and a word.
Screens always draw the same characters, which a filter translates cell by cell on output.
"""

from typing import Literal

from rich.segment import Segment
from textual.color import Color
from textual.filter import LineFilter
from textual.theme import Theme

Graph = Literal["braille", "block", "ascii"]
"""The character set for charts. `ascii` replaces all other symbols too."""

BRAILLE = 0x2800
_QUADRANT_GLYPHS = " ▘▝▀▖▌▞▛▗▚▐▜▄▙▟█"
"""Indexed by the filled quadrants: 1 upper left, 2 upper right, 4 lower left, 8 lower right."""

_ASCII_SYMBOLS = {
    "●": "*", "○": "o", "◆": "~", "▲": "^", "▼": "v", "✖": "x", "✔": "+", "‖": "=", "◌": ".", "·": ".",
    "━": "=", "─": "-", "┄": "-", "┈": ".", "│": "|", "┃": "|", "├": "|", "└": "`", "┌": ".", "┐": ".",
    "┘": "'", "╭": ".", "╮": ".", "╰": "`", "╯": "'", "█": "#", "░": ".", "▌": "#", "▐": "#", "▀": "#",
    "▄": "#", "▁": "_", "▂": "_", "▃": "-", "▅": "=", "▆": "=", "▇": "#", "↑": "^", "↓": "v", "→": ">",
    "←": "<", "…": ".", "—": "-", "–": "-", "×": "x", "▔": "-", "▎": "|", "▊": "|", "▕": "|", "▏": "|",
    "▍": "|", "▋": "|", "▉": "#", "⏎": "<", "°": "'", "╸": "-", "╺": "-",
}  # fmt: skip


def _quadrants(bits: int) -> int:
    """Return the quadrants in which a braille character has dots."""
    quarters = (0x03, 0x18, 0x44, 0xA0)
    return sum(1 << index for index, dots in enumerate(quarters) if bits & dots)


def _ascii_glyph(bits: int) -> str:
    """Return the ASCII character that best matches the height of the dots."""
    upper, lower = bits & 0x1B, bits & 0xE4
    return ":" if upper and lower else "'" if upper else "." if lower else " "


_BLOCK = {BRAILLE + bits: _QUADRANT_GLYPHS[_quadrants(bits)] for bits in range(256)}
_ASCII = {BRAILLE + bits: _ascii_glyph(bits) for bits in range(256)} | str.maketrans(_ASCII_SYMBOLS)


class GlyphFilter(LineFilter):
    """Translates output to the chosen character set."""

    def __init__(self, graph: Graph) -> None:
        super().__init__(enabled=graph != "braille")
        self._table = _BLOCK if graph == "block" else _ASCII

    def apply(self, segments: list[Segment], background: Color) -> list[Segment]:
        return [
            Segment(segment.text.translate(self._table), segment.style, segment.control)
            for segment in segments
        ]


BACKGROUND = "#10151b"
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
    background=BACKGROUND,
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
        "scrollbar-background": BACKGROUND,
        "scrollbar-corner-color": BACKGROUND,
    },
)
