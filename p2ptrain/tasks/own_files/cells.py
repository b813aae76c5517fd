"""Reads one cell of a table as people write it: localised numbers and dates, and marks for missing values."""

import re
import unicodedata
from collections.abc import Iterable
from contextlib import suppress
from datetime import date, datetime
from functools import lru_cache
from math import isfinite, nan

from p2ptrain.protocol.errors import ConfigError

MISSING = frozenset(
    {"", "na", "n/a", "nan", "null", "?", "-", "–", "#n/a", "#div/0!", "#value!", "#ref!", "#num!"}
)
DECORATION = re.compile(r"[ '’$€£¥₹]|\b(usd|eur|gbp|chf)\b")
NUMBER = {
    decimal: re.compile(
        rf"[+-]?(([1-9]\d{{0,2}}([{other}]\d\d)*([{other}]\d{{3}})+|\d+)([{decimal}]\d*)?|[{decimal}]\d+)(e[+-]?\d+)?"
    )
    for decimal, other in (".,", ",.")
}
PLAIN = {
    decimal: re.compile(rf"^-?[0-9]{{1,20}}({mark}[0-9]{{1,18}})?$" if decimal else r"^-?[0-9]{1,20}$")
    for decimal, mark in ((".", r"\."), (",", ","), ("", ""))
}
"""The usual numbers, by decimal mark."""

DATE = re.compile(r"(\d{1,4})([./-]) ?(\d\d?)\2 ?(\d{1,4})(,?[ t]\d\d?:.*)?")
DATE_FORMATS = ("%d %b %Y", "%d %B %Y", "%b %d, %Y", "%B %d, %Y", "%d-%b-%Y", "%d-%b-%y")
CHARS_MAX = 40
EPOCH = date(1970, 1, 1)


def tidy(text: str) -> str:
    """Normalise Unicode and whitespace, and remove invisible characters."""
    return " ".join(unicodedata.normalize("NFKC", text).replace("\u200b", "").replace("\ufeff", "").split())


def column_key(name: str) -> str:
    """Normalise a column name, ignoring case, spaces, underscores and hyphens."""
    return "".join(tidy(name).casefold().replace("_", " ").replace("-", " ").split())


def normalise_cell(text: str) -> str:
    """Normalise a cell for comparison. A missing value becomes an empty string."""
    text = tidy(text).casefold()
    return "" if text in MISSING else text


def parse_number(text: str, decimal: str) -> float:
    """Parse a normalised cell with this decimal mark, or return NaN. `5 %` is 0.05, and `(5)` is -5."""
    if len(text) > CHARS_MAX:
        return nan
    if PLAIN[decimal].fullmatch(text):
        return float(text.replace(",", "."))
    text = DECORATION.sub("", text).replace("−", "-")
    text = f"-{text.strip('()-')}" if text.endswith((")", "-")) else text
    digits = text.removesuffix("%")
    if not NUMBER[decimal].fullmatch(digits):
        return nan
    value = float(digits.replace(",."[decimal == ","], "").replace(",", "."))
    return value / (1 if digits == text else 100) if abs(value) < 1e100 else nan


def decimal_mark(texts: Iterable[str]) -> str:
    """Return the decimal mark that most unambiguous cells use; empty if there is no majority."""
    lead = sum(_vote(text) for text in texts if "," in text or "." in text)
    return "." if lead > 0 else "," if lead < 0 else ""


@lru_cache(maxsize=1 << 15)  # a cell votes for its file and for its column
def _vote(text: str) -> int:
    return isfinite(parse_number(text, ".")) - isfinite(parse_number(text, ","))


def parse_date(text: str, *, day_first: bool) -> float:
    """Parse a normalised cell as whole days since 1970, or return NaN."""
    if found := DATE.fullmatch(text):
        first, second, last = int(found[1]), int(found[3]), int(found[4])
        year = last if len(found[4]) == 4 else last + (2000 if last < 69 else 1900)
        parts = (year, second, first) if day_first or found[2] == "." else (year, first, second)
        with suppress(ValueError):
            if len(found[1]) == 4 or len(found[4]) in (2, 4):
                return (date(*((first, second, last) if len(found[1]) == 4 else parts)) - EPOCH).days
    elif len(text) < CHARS_MAX and re.search(r"[ -]\d\d(\d\d)?$", text):
        for form in DATE_FORMATS:
            with suppress(ValueError):
                return (datetime.strptime(text, form).date() - EPOCH).days
    return nan


def parse_dates(name: str, texts: list[str]) -> list[float]:
    """Parse dates in whichever day-month order fits. Raises ConfigError if that is ambiguous."""
    one, other = ([parse_date(text, day_first=order) for text in texts] for order in (True, False))
    lead = sum(map(isfinite, one)) - sum(map(isfinite, other))
    unclear = next((text for text, a, b in zip(texts, one, other, strict=True) if abs(a - b) > 0), None)
    if unclear and not lead:
        raise ConfigError(
            f"in the column `{name}`, {unclear} may have its day or its month first",
            "write dates as 2026-12-31, or leave the column out with `--set ignore=NAME`",
        )
    return one if lead >= 0 else other
