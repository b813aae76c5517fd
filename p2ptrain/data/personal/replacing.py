"""Replaces personal details in a text by placeholders, and counts them."""

import re
import unicodedata
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import NamedTuple

from p2ptrain.data.personal import accounts, emails, keys, labels, phone_numbers, quoted_printable
from p2ptrain.data.personal.rules import Rules
from p2ptrain.data.personal.senders import SPACED, Renaming

REACH_CHARS = 2 * keys.CHARS_MAX
"""More than any detail with the words around it."""

BEFORE_CHARS = 100
"""A finder looks back no further than this."""

NAME_CHARS_MAX = 60

_BLANK = re.compile(r"(?<!\r)\s")


class Kind(NamedTuple):
    placeholder: str
    singular: str
    plural: str


EMAIL = Kind("[email]", "e-mail address", "e-mail addresses")
PHONE = Kind("[phone]", "phone number", "phone numbers")
KEY = Kind("[key]", "key", "keys")
ACCOUNT = Kind("[account]", "account number", "account numbers")
SENDER = Kind("[sender]", "sender's name", "senders' names")
WORD = Kind("[private]", "word of your own", "words of your own")

Finder = Callable[[str], Iterable[tuple[int, int]]]

FINDERS: dict[Kind, Finder] = {
    EMAIL: emails.find,
    PHONE: phone_numbers.find,
    KEY: keys.find,
    ACCOUNT: accounts.find,
}


class Detail(NamedTuple):
    start: int
    end: int
    kind: Kind
    pseudonym: str = ""


class Replacer:
    """`counts` has the number of details so far, by their placeholder."""

    def __init__(self, rules: Rules) -> None:
        self.counts = Counter[str]()
        self._finders = dict(FINDERS) if rules.details else {}
        if rules.words:
            pattern = _pattern_of(rules.words)
            self._finders[WORD] = lambda text: (one.span() for one in pattern.finditer(text))

    def details(self, text: str, renaming: Renaming | None = None) -> Iterator[Detail]:
        """Yield the details in order. Those that overlap become one."""
        found = self._found(text)
        if mail := quoted_printable.decoded(text):
            found += [
                Detail(*mail.as_written(one.start, one.end), one.kind) for one in self._found(mail.text)
            ]
        if renaming:
            found += [Detail(start, end, SENDER, new) for start, end, new in renaming.find(text)]
        last = None
        for detail in sorted(found, key=lambda one: (one.start, -one.end)):
            if last is not None and detail.start < last.end:
                last = last._replace(end=max(last.end, detail.end))
                continue
            if last is not None:
                yield last
            last = detail
        if last is not None:
            yield last

    def _found(self, text: str) -> list[Detail]:
        return [Detail(*span, kind) for kind, find in self._finders.items() for span in find(text)]

    def replaced(self, text: str, name: str = "", renaming: Renaming | None = None) -> str:
        """`name` is that of the field which holds the text. It can say what the text is, as a label does."""
        if not (self._finders or renaming):
            return text
        before, after = labels.around_value(name[-NAME_CHARS_MAX:]) if name else ("", "")
        start = len(before)
        return self._replaced_between(before + text + after, start, start + len(text), renaming)[0]

    def replaced_pieces(self, pieces: Iterable[str]) -> Iterator[str]:
        """Yield the replaced pieces of one long text, which may be cut within a detail."""
        if not self._finders:
            yield from pieces
            return
        text = ""
        start = 0
        for piece in pieces:
            text += piece
            if len(text) > start + 2 * REACH_CHARS:
                stop = len(text) - REACH_CHARS
                if blank := _BLANK.search(text, stop, stop + keys.CHARS_MAX // 2):
                    stop = blank.start()  # a letter must stay with its accents
                done, stop = self._replaced_between(text, start, stop)
                yield done
                start = min(stop, BEFORE_CHARS)
                text = text[stop - start :]
        yield self._replaced_between(text, start, len(text))[0]

    def _replaced_between(
        self, text: str, start: int, stop: int, renaming: Renaming | None = None
    ) -> tuple[str, int]:
        """Return that part of a text, and its end, which is later if a detail lies across `stop`."""
        parts = []
        for detail in self.details(text, renaming):
            if detail.end > start and detail.start < stop:
                parts += [text[start : detail.start], detail.pseudonym or detail.kind.placeholder]
                self.counts[detail.kind.placeholder] += 1
                start = detail.end
        return "".join([*parts, text[start:stop]]), max(start, stop)


def described(rules: Rules, counts: Mapping[str, int]) -> str:
    """Say how many details of each kind were replaced, as in `2 e-mail addresses, 0 phone numbers, 1 key`."""
    kinds = [*((EMAIL, PHONE, KEY) if rules.details else ()), *([WORD] if rules.words else ())]
    kinds += [one for one in (ACCOUNT, SENDER) if counts.get(one.placeholder)]
    counted = [(counts.get(one.placeholder, 0), one) for one in kinds]
    return ", ".join(f"{count:,} {kind.singular if count == 1 else kind.plural}" for count, kind in counted)


def announcement(rules: Rules, counts: Mapping[str, int]) -> list[str]:
    """Return the line for the account of a reading, unless there is nothing to tell."""
    if not (any(counts.values()) or rules.words):
        return []
    return [f"replaced {described(rules, counts)}; see `p2ptrain privacy`"]


def _pattern_of(words: Iterable[str]) -> re.Pattern[str]:
    """Match whole words in any letter case, also where a phrase goes on in the next line."""
    spellings = {unicodedata.normalize(form, word).strip() for word in words for form in ("NFC", "NFD")}
    longest_first = sorted(filter(None, spellings), key=lambda one: (-len(one), one))
    choices = []
    for word in longest_first:
        begins = f"(?<!{SPACED}.)" if re.match(SPACED, word[0]) else ""
        ends = f"(?!{SPACED})" if re.match(SPACED, word[-1]) else ""
        first, rest = re.escape(word[0]), r"\s{1,20}".join(map(re.escape, re.split(r"\s+", word[1:])))
        # With the first letter in front, the search skips most places at once.
        choices.append(f"{first}{begins}{rest}{ends}")
    return re.compile("|".join(choices) or "(?!)", re.IGNORECASE)
