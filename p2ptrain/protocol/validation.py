"""Parsing of user settings: quantities with units, and readable validation messages.

A quantity such as `80%`, `15m`, `20GB` or `2MB/s` is a plain number in base units. Its `read` method parses
text or raises ValueError, and accepts anything that `str` produces.
"""

import re
from typing import ClassVar, Self

from p2ptrain.protocol.types import plural

TYPE_NAMES = {
    "int": "a whole number",
    "float": "a number",
    "str": "text",
    "bool": "true or false",
    "array": "a list",
    "object": "a table",
}
BOUNDS = {">=": "of at least", "<=": "of at most", ">": "above", "<": "below"}

COUNT_MAX = 10**15
DURATION_MAX_S = 10 * 365.25 * 86400

_AMOUNT = r"(\d+(?:\.\d+)?|\.\d+)"
_SECONDS = {"ms": 0.001, "s": 1.0, "m": 60.0, "min": 60.0, "h": 3600.0, "d": 86400.0}
_BYTES = {"": 1, "k": 10**3, "m": 10**6, "g": 10**9, "t": 10**12}
_BYTES |= {"ki": 2**10, "mi": 2**20, "gi": 2**30, "ti": 2**40}
_COUNTS = {"": 1, "k": 10**3, "m": 10**6, "b": 10**9, "g": 10**9, "t": 10**12}
_COUNTS |= {"thousand": 10**3, "million": 10**6, "billion": 10**9, "trillion": 10**12}
_UNITS = {"TB": 10**12, "GB": 10**9, "GiB": 2**30, "MB": 10**6, "MiB": 2**20, "kB": 10**3, "B": 1}


def explain(error: Exception) -> str:
    """Rewrite a msgspec error to name the setting and its valid values. Other messages pass through."""
    message, _, location = str(error).partition(" - at `$")
    path = "" if location.startswith("[") else location.strip("`.")
    name = f"`{path}`" if path else "it"
    if found := re.fullmatch(r"Expected `([^`]+)`(?:, got .*| (.+))?", message):
        kinds = [TYPE_NAMES.get(kind, kind) for kind in found[1].split(" | ") if kind != "null"]
        return f"{name} must be {' or '.join(kinds)}{_bound(found[2] or '', found[1])}"
    if found := re.fullmatch(r"Invalid enum value (.+)", message):
        return f"{name} cannot be {found[1]}"
    return f"{name}: {message}" if path else message


def _bound(message: str, kind: str) -> str:
    found = re.fullmatch(r"(of length )?([<>]=?) (.+?)(?:\.0)?", message)
    if found is None:
        return message and f" {message}"
    part = "element" if kind.startswith("array") else "character"
    return f" {BOUNDS[found[2]]} {plural(int(found[3]), part) if found[1] else found[3]}"


class Share(float):
    """A fraction from 0 to 1, such as `30%` or `0.3`."""

    example: ClassVar[str] = "50%"

    @classmethod
    def read(cls, text: str) -> Self:
        text = text.strip()
        try:
            share = float(text.removesuffix("%")) / (100 if text.endswith("%") else 1)
        except ValueError:
            share = -1.0
        if not 0 <= share <= 1:
            raise ValueError(f"`{text}` is not a fraction; write 30% or 0.3")
        return cls(share)

    def __str__(self) -> str:
        return f"{100 * float(self):.6g}%"


class Duration(float):
    """A time in seconds, such as `90s`, `15m`, `3h`, `7d`, `80ms` or `1h30m`."""

    example: ClassVar[str] = "15m"

    @classmethod
    def read(cls, text: str) -> Self:
        parts = re.findall(rf"{_AMOUNT}\s*(ms|min|[smhd])", text.lower())
        if not parts or "".join(a + b for a, b in parts) != text.lower().replace(" ", ""):
            raise ValueError(f"`{text}` is not a duration; write 90s, 15m, 3h or 7d")
        seconds = sum(float(count) * _SECONDS[unit] for count, unit in parts)
        if seconds > DURATION_MAX_S:
            raise ValueError(f"`{text}` is more than ten years")
        return cls(seconds)

    def __str__(self) -> str:
        rest, parts = round(float(self), 3), list[str]()
        for unit in ("d", "h", "m"):
            count, rest = divmod(rest, _SECONDS[unit])
            rest = round(rest, 3)
            parts += [f"{count:.0f}{unit}"] if count else []
        return "".join([*parts, f"{rest:g}s"] if rest or not parts else parts)


class Count(int):
    """A large number, such as `2.5B`, `300M`, `1e9` or `1,000,000`."""

    example: ClassVar[str] = "2.5B"

    @classmethod
    def read(cls, text: str) -> Self:
        plain = re.sub(r"(?<=\d)[,_ ](?=\d{3}(?!\d))", "", text.strip().lower())
        found = re.fullmatch(rf"{_AMOUNT}(e\+?\d\d?)?\s*({'|'.join(_COUNTS)})", plain)
        count = float(found[1] + (found[2] or "")) * _COUNTS[found[3]] if found else -1.0
        if not 0 <= count <= COUNT_MAX:
            raise ValueError(f"`{text}` is not a number of at most 1,000 trillion; write 300M or 2.5B")
        return cls(round(count))

    def __str__(self) -> str:
        unit = next(
            (one for one in "TBMk" if self >= (size := _COUNTS[one.lower()]) and not 100 * self % size), ""
        )
        return f"{self / _COUNTS[unit.lower()]:.15g}{unit}"


class Size(int):
    """A size in bytes, such as `500MB` or `8GiB`."""

    example: ClassVar[str] = "20GB"

    @classmethod
    def read(cls, text: str) -> Self:
        found = re.fullmatch(rf"{_AMOUNT}\s*([kmgt]?i?)b?", text.strip().lower())
        if found is None or found[2] == "i":
            raise ValueError(f"`{text}` is not a size; write 500MB or 20GB")
        return cls(round(float(found[1]) * _BYTES[found[2]]))

    def __str__(self) -> str:
        return _with_unit(int(self))


class Rate(float):
    """Bytes per second, such as `2MB/s`; `/s` is optional. `16Mbit`, `16Mb/s` and `16Mbps` count bits."""

    example: ClassVar[str] = "2MB/s"

    @classmethod
    def read(cls, text: str) -> Self:
        found = re.fullmatch(
            rf"{_AMOUNT}\s*((?:[kmgt]i?)?)(b|bits?|bytes?|)(/s|/sec|ps|)", text.strip(), re.I | re.A
        )
        if found is None:
            raise ValueError(f"`{text}` is not a rate; write 2MB/s or 16Mbit")
        amount, prefix, unit, per = found.groups()
        # In all-lower-case input such as `2mb/s`, a small b does not imply bits.
        is_bits = unit.lower().startswith("bit") or (unit == "b" and (prefix[:1].isupper() or per == "ps"))
        return cls(float(amount) * _BYTES[prefix.lower()] / (8 if is_bits else 1))

    def __str__(self) -> str:
        return f"{_with_unit(float(self))}/s" if self else "0"


Quantity = Share | Duration | Size | Rate


def _with_unit(count: float) -> str:
    """Format a byte count in the largest unit that is accurate to the byte."""
    for unit, size in _UNITS.items():
        digits = f"{count / size:.6g}"
        if count >= size and abs(float(digits) * size - count) < 0.5:
            return f"{digits}{unit}"
    return f"{count:.0f}B" if count else "0"
