"""Amounts as people write them: `80%`, `15m`, `20GB`, `2MB/s`. Underneath all are numbers in plain units.

`read` raises ValueError with a sentence; `str` writes what `read` reads back.

What msgspec says of a value that does not fit, as a sentence for people.
"""

import re
from typing import ClassVar, Self

from p2ptrain.protocol.types import count

KINDS = {
    "int": "a whole number",
    "float": "a number",
    "str": "text",
    "bool": "true or false",
    "array": "a list",
    "object": "a table",
}
BOUNDS = {">=": "of at least", "<=": "of at most", ">": "above", "<": "below"}


def explain(error: Exception) -> str:
    """Say which setting is wrong, and what it may be; what is a sentence already stays one."""
    said, _, place = str(error).partition(" - at `$")
    path = "" if place.startswith("[") else place.strip("`.")
    name = f"`{path}`" if path else "it"
    if found := re.fullmatch(r"Expected `([^`]+)`(?:, got .*| (.+))?", said):
        kinds = [KINDS.get(kind, kind) for kind in found[1].split(" | ") if kind != "null"]
        return f"{name} must be {' or '.join(kinds)}{_bound(found[2] or '', found[1])}"
    if found := re.fullmatch(r"Invalid enum value (.+)", said):
        return f"{name} cannot be {found[1]}"
    return f"{name}: {said}" if path else said


def _bound(said: str, kind: str) -> str:
    found = re.fullmatch(r"(of length )?([<>]=?) (.+?)(?:\.0)?", said)
    if found is None:
        return said and f" {said}"
    part = "element" if kind.startswith("array") else "character"
    return f" {BOUNDS[found[2]]} {count(int(found[3]), part) if found[1] else found[3]}"


DURATION_MAX_S = 10 * 365.25 * 86400

_AMOUNT = r"(\d+(?:\.\d+)?|\.\d+)"
_SECONDS = {"ms": 0.001, "s": 1.0, "m": 60.0, "min": 60.0, "h": 3600.0, "d": 86400.0}
_BYTES = {"": 1, "k": 10**3, "m": 10**6, "g": 10**9, "t": 10**12}
_BYTES |= {"ki": 2**10, "mi": 2**20, "gi": 2**30, "ti": 2**40}
_UNITS = {"TB": 10**12, "GB": 10**9, "GiB": 2**30, "MB": 10**6, "MiB": 2**20, "kB": 10**3, "B": 1}


class Share(float):
    """A number from 0 to 1, `30%` or `0.3`."""

    example: ClassVar[str] = "50%"

    @classmethod
    def read(cls, text: str) -> Self:
        """Read a share."""
        text = text.strip()
        try:
            share = float(text.removesuffix("%")) / (100 if text.endswith("%") else 1)
        except ValueError:
            share = -1.0
        if not 0 <= share <= 1:
            raise ValueError(f"`{text}` is no share; write 30% or 0.3")
        return cls(share)

    def __str__(self) -> str:
        return f"{100 * float(self):.6g}%"


class Duration(float):
    """Seconds, `90s`, `15m`, `3h`, `7d`, `80ms`, `1h30m`."""

    example: ClassVar[str] = "15m"

    @classmethod
    def read(cls, text: str) -> Self:
        """Read a duration."""
        parts = re.findall(rf"{_AMOUNT}\s*(ms|min|[smhd])", text.lower())
        if not parts or "".join(a + b for a, b in parts) != text.lower().replace(" ", ""):
            raise ValueError(f"`{text}` is no duration; write 90s, 15m, 3h or 7d")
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


class Size(int):
    """Bytes, `500MB` or `8GiB`."""

    example: ClassVar[str] = "20GB"

    @classmethod
    def read(cls, text: str) -> Self:
        """Read a number of bytes."""
        found = re.fullmatch(rf"{_AMOUNT}\s*([kmgt]?i?)b?", text.strip().lower())
        if found is None or found[2] == "i":
            raise ValueError(f"`{text}` is no size; write 500MB or 20GB")
        return cls(round(float(found[1]) * _BYTES[found[2]]))

    def __str__(self) -> str:
        return _with_unit(int(self))


class Rate(float):
    """Bytes a second, `2MB/s`; `16Mbit`, `16Mb/s` and `16Mbps` are bits. `/s` may be left out."""

    example: ClassVar[str] = "2MB/s"

    @classmethod
    def read(cls, text: str) -> Self:
        """Read a rate."""
        found = re.fullmatch(
            rf"{_AMOUNT}\s*((?:[kmgt]i?)?)(b|bits?|bytes?|)(/s|/sec|ps|)", text.strip(), re.I | re.A
        )
        if found is None:
            raise ValueError(f"`{text}` is no rate; write 2MB/s or 16Mbit")
        amount, prefix, unit, per = found.groups()
        # Who writes all in small letters, `2mb/s`, does not tell bits from bytes by case.
        is_bits = unit.lower().startswith("bit") or (unit == "b" and (prefix[:1].isupper() or per == "ps"))
        return cls(float(amount) * _BYTES[prefix.lower()] / (8 if is_bits else 1))

    def __str__(self) -> str:
        return f"{_with_unit(float(self))}/s" if self else "0"


Quantity = Share | Duration | Size | Rate


def _with_unit(count: float) -> str:
    """Write a number of bytes in the largest unit that says it exactly, or nearly."""
    for unit, size in _UNITS.items():
        words = f"{count / size:.6g}"
        if count >= size and abs(float(words) * size - count) < 0.5:
            return f"{words}{unit}"
    return f"{count:.0f}B" if count else "0"
