"""Gives the senders of a chat pseudonyms, and finds their names at the start of a line and within messages.

A pseudonym follows from the name and the member's secret. So it is the same in every file and export, and
nobody else can try out names against it.
"""

import hmac
import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import product
from typing import NamedTuple

UNKNOWN = "?"
"""The sender of a deleted account."""

_SYLLABLES = ["".join(one) for one in product("bdfghjklmnprstvz", "aeiou")]
SYLLABLES = 3
"""They give half a million pseudonyms, so that two of a thousand senders may share one."""

MENTIONED_CHARS_MIN = 3
"""A shorter name is too often something else, unless its script has a character for each syllable."""

SPACED = r"[^\W_\u2e80-\ud7ff\u0e00-\u0e7f]"
"""A letter or digit of a script in which a word has ends."""

_WITHIN_A_WORD = re.compile(rf"(?<={SPACED}){SPACED}")
_WITHIN_A_SENTENCE = re.compile(r"(?<=[\w,] )|(?<=@)")
_WORD = re.compile(r"\w+")


def pseudonym(name: str, secret: str) -> str:
    digest = hmac.digest(secret.encode(), name.encode(errors="replace"), "sha256")
    return "".join(_SYLLABLES[one % len(_SYLLABLES)] for one in digest[:SYLLABLES]).capitalize()


class People(NamedTuple):
    """The senders' names, and those of them that are `also_words`, as `Will` is beside `will`."""

    names: frozenset[str] = frozenset()
    also_words: frozenset[str] = frozenset()

    @classmethod
    def of(cls, names: set[str], texts: Iterable[str]) -> People:
        lowered = {one.lower(): one for one in names if one != one.lower()}
        words = (lowered[word] for text in texts for word in _WORD.findall(text) if word in lowered)
        return cls(frozenset(names - {"", UNKNOWN}), frozenset(words))

    def pseudonyms(self, secret: str) -> dict[str, str]:
        return {one: pseudonym(one, secret) for one in self.names}


class Renaming:
    """Finds names as they are spelt. Those that are `also_words` stay where they begin a sentence."""

    def __init__(self, new_names: Mapping[str, str], also_words: Collection[str] = ()) -> None:
        self._new_names = new_names
        self._also_words = also_words
        # A pattern of all names would take as many times as long as there are senders.
        lengths: dict[str, set[int]] = {}
        for name in self._new_names:
            lengths.setdefault(name[0], set()).add(len(name))
        self._lengths = {first: sorted(some, reverse=True) for first, some in lengths.items()}
        self._firsts = re.compile(f"[{re.escape(''.join(lengths))}]" if lengths else "(?!)")

    def find(self, text: str) -> Iterator[tuple[int, int, str]]:
        """Yield where each name starts and ends, and its new one."""
        for first in self._firsts.finditer(text):
            if not _WITHIN_A_WORD.match(text, start := first.start()):
                names = (text[start : start + length] for length in self._lengths[first[0]])
                known = (one for one in names if one in self._new_names and self._is_meant(one, text, start))
                if name := next(known, ""):
                    yield start, start + len(name), self._new_names[name]

    def _is_meant(self, name: str, text: str, start: int) -> bool:
        end = start + len(name)
        if text.startswith(":", end) and (not start or text[start - 1] == "\n"):
            return True
        is_long = len(name) >= MENTIONED_CHARS_MIN - (not re.match(SPACED, name))
        if not (is_long and any(map(str.isalpha, name))) or _WITHIN_A_WORD.match(text, end):
            return False
        is_addressed = not text.startswith(" ", end)
        return name not in self._also_words or is_addressed or bool(_WITHIN_A_SENTENCE.match(text, start))
