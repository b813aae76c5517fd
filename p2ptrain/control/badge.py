"""Draws a member's credit as an SVG badge."""

from html import escape
from unicodedata import east_asian_width

from p2ptrain.protocol.types import clean
from p2ptrain.swarm.credit.views import CreditRow

LETTER_PX, MARGIN_PX = 6.5, 6
"""Fonts differ, so `textLength` fits the text to this estimate."""


def badge(row: CreditRow, swarm: str) -> str:
    """Return an image that needs no script, style sheet or other file."""
    label = f"{clean(row.name)} in {clean(swarm)}"
    value = f"{_rounded(row.total.examples)} examples{'' if row.confirmed else ' (unconfirmed)'}"
    title, left = escape(f"{label}: {value}"), _width(label)
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{left + _width(value)}" height="20" role="img" '
        f'aria-label="{title}" font-family="Verdana,DejaVu Sans,sans-serif" font-size="11">'
        f"<title>{title}</title>{_field(label, 0, '#444')}"
        f"{_field(value, left, '#1a7f37' if row.confirmed else '#6e6e6e')}</svg>\n"
    )


def _field(text: str, x: int, colour: str) -> str:
    width = _width(text)
    return (
        f'<rect x="{x}" width="{width}" height="20" fill="{colour}"/>'
        f'<text x="{x + MARGIN_PX}" y="14" fill="#fff" textLength="{width - 2 * MARGIN_PX}" '
        f'lengthAdjust="spacingAndGlyphs">{escape(text)}</text>'
    )


def _width(text: str) -> int:
    letters = sum(2 if east_asian_width(letter) in "WF" else 1 for letter in text)
    return round(letters * LETTER_PX) + 2 * MARGIN_PX


def _rounded(count: int) -> str:
    value = float(f"{count:.3g}")
    for size, unit in ((1e12, "T"), (1e9, "B"), (1e6, "M"), (1e3, "k")):
        if value >= size:
            return f"{value / size:g}{unit}"
    return str(count)
