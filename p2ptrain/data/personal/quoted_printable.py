"""Decodes quoted-printable mail (RFC 2045), which cuts its lines anywhere, also within an address."""

import re
from bisect import bisect_right
from typing import NamedTuple

_SIGN_OF_MAIL = re.compile(
    r"=(?:(?<=[^\n]{60}[^=<>!\s]=)\r?\n|\r?\n[\w.+-]{0,64}@|40[a-z]|[C-F][0-9A-F][\w.=]{0,64}@)"
    r"|@[\w.-]{0,64}=(?:\r?\n|2E|[C-F][0-9A-F])"
)
"""Code and sums have `=` too, so a text must have a long line that is cut, or an address with an escape."""

_FURTHER_BYTE = r"(?:(?:=\r?\n)?=[89AB][0-9A-F])"
_ESCAPE = re.compile(
    rf"=(?:\r?\n|[CD][0-9A-F]{_FURTHER_BYTE}|E[0-9A-F]{_FURTHER_BYTE}{{2}}|[02-5A-F][0-9A-F])"
)


class Decoded(NamedTuple):
    """From each of the `places` in `text` on, the text as it is written is longer by that many `shifts`."""

    text: str
    places: list[int]
    shifts: list[int]

    def as_written(self, start: int, end: int) -> tuple[int, int]:
        """Return where a part of the decoded text is written."""
        return self._place(start), self._place(end)

    def _place(self, at: int) -> int:
        return at + self.shifts[bisect_right(self.places, at) - 1]


def decoded(text: str) -> Decoded | None:
    """Return None unless a text looks like such mail."""
    if "=" not in text or not _SIGN_OF_MAIL.search(text):
        return None
    places, shifts = [0], [0]

    def character(escape: re.Match[str]) -> str:
        code = bytes.fromhex(escape[0].replace("=", ""))
        found = code.decode("latin-1") if len(code) == 1 else code.decode(errors="replace")[:1]
        shifts.append(shifts[-1] + len(escape[0]) - len(found))
        places.append(escape.end() - shifts[-1])
        return found

    return Decoded(_ESCAPE.sub(character, text), places, shifts)
