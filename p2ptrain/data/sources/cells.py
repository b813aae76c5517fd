"""Reads one cell of a table as people write it: numbers and dates in digits, and marks for missing values."""

import re
import unicodedata
from collections.abc import Iterable
from contextlib import suppress
from datetime import date
from functools import lru_cache
from math import isfinite, nan
from typing import NamedTuple

from p2ptrain.protocol.errors import ConfigError

MISSING = frozenset(
    {"", "na", "n/a", "nan", "null", "?", "-", "–", "#n/a", "#div/0!", "#value!", "#ref!", "#num!"}
)
DECORATION = re.compile(r"[ '’]")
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
TIME = re.compile(r"\d,?[ t](\d\d?):(\d\d)(?::[\d.,]+)? ?(?:([ap])\.?m\b)?")
CHARS_MAX = 40
EPOCH = date(1970, 1, 1)


class Spelling(NamedTuple):
    """What the user said about their cells; see the task's settings. `is_early`: by its first editions."""

    decimal: str = ""
    day_first: bool | None = None
    missing: frozenset[str] | None = None
    is_early: bool = False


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
        first = int(found[1])
        second = int(found[3])
        last = int(found[4])
        year = full_year(found[4])
        parts = (year, second, first) if day_first or found[2] == "." else (year, first, second)
        with suppress(ValueError):
            if len(found[1]) == 4 or len(found[4]) in (2, 4):
                return (date(*((first, second, last) if len(found[1]) == 4 else parts)) - EPOCH).days
    return nan


def full_year(digits: str) -> int:
    return int(digits) + (0 if len(digits) == 4 else 2000 if int(digits) < 69 else 1900)


def parse_hour(text: str) -> float:
    """Parse the time in a normalised timestamp as hours since midnight, or return NaN. A zone is ignored."""
    if not (found := TIME.search(text[: 2 * CHARS_MAX])):
        return nan
    hour, minute, half = int(found[1]), int(found[2]), found[3]
    if half and 1 <= hour <= 12:
        hour = hour % 12 + 12 * (half == "p")
    return hour % 24 + minute / 60 if hour <= 24 and minute < 60 else nan


def date_text(days: float) -> str:
    return date.fromordinal(round(max(1, min(days + EPOCH.toordinal(), date.max.toordinal())))).isoformat()


def date_order(texts: Iterable[str]) -> bool | None:
    """Return whether more dates fit with the day first than with the month first; None if it is a tie."""
    lead = sum(
        isfinite(parse_date(text, day_first=True)) - isfinite(parse_date(text, day_first=False))
        for text in texts
    )
    return lead > 0 if lead else None


def parse_dates(name: str, texts: list[str], day_first: bool | None = None) -> list[float]:
    """Parse dates in whichever order fits, or else the given one. Raises ConfigError if that is ambiguous."""
    day_first = day_first if (fitting := date_order(texts)) is None else fitting
    found = [parse_date(text, day_first=day_first is not False) for text in texts]
    for text, days in zip(texts, found, strict=True):
        if day_first is None and abs(parse_date(text, day_first=False) - days) > 0:
            raise ConfigError(
                f"in the column `{name}`, {text} may have its day or its month first",
                "give `--set day_first=true` or `--set day_first=false`",
            )
    return found


def missing_marks(spelt: Iterable[str]) -> frozenset[str]:
    """Return what stands for an empty cell among these categories. Beside `EU`, `NA` is a region."""
    others = {tidy(one) for one in spelt if normalise_cell(one)}
    has_codes = all(re.fullmatch("[A-Z]{2,5}", one) and one not in ("YES", "TRUE", "MALE") for one in others)
    return MISSING - ({"na"} if has_codes else set()) - ({"-"} if "+" in others else set())
