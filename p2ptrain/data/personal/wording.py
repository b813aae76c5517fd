"""Tells prose, code and placeholders from a password. None of them needs a dictionary."""

import re

_PROSE = re.compile(
    r"https?://\S+|(?:[\W_]{0,3}|[0-9]{1,2}-)[^\W\d_]+(?:(?:[-/'\u2019_.]+|[,.:]? )[^\W\d_]+)*[\W_]{0,4}"
)
_CODE = re.compile(
    r"[$@*&!(\[{%]{0,2}(?P<name>[A-Za-z_]\w*+(?:(?:\.|->|::)[A-Za-z_]\w*+)*+)"
    r"(?:(?P<call>[(\[][\w.()\[\]'\",;=:/$*@-]*)|[)\]},;:\"']*)"
)
_PLACEHOLDER = re.compile(
    r"\$?\{[{ ]*+[A-Za-z_][\w.!\[\]]*+[ }]*(?:\\n|[\"')])*|\$[A-Z_]+[0-9]?|%\(\w+\)s|[<\[][A-Za-z _-]+[>\]]"
)
_MASK = re.compile(r"[*•.xX#_-]+")

_LETTERS = re.compile("[A-Za-z]+")
_HUMPS = re.compile("[A-Z]?[a-z]+|[A-Z]+(?![a-z])")
_UNSPEAKABLE = re.compile("[^aeiouyhs]{5}|[^aeiouy]{6}|q[^ul]|[jvx][^aeiouycptsm]|[^aeiouybdnr]j")

WORD_CHARS_MIN = 3.5
"""The mean length of the words in `camelCase`. Random letters change their case sooner (guess)."""


def is_prose(value: str) -> bool:
    return bool(_PROSE.fullmatch(value)) and _has_only_words(value)


def is_placeholder(value: str) -> bool:
    return bool(_MASK.fullmatch(value) or (_PLACEHOLDER.fullmatch(value) and _has_only_words(value)))


def is_code(value: str, *, expects_code: bool) -> bool:
    """Recognise `self.secret` and `read(2)`. Unless code is expected, `my_dog_2019` is no variable."""
    found = _CODE.fullmatch(value)
    if not (found and _has_only_words(value)):
        return False
    has_digits = any(map(str.isdigit, found["name"]))
    is_compound = "." in found["name"] or "_" in found["name"]
    is_usual = len(found["name"]) > 2 and not has_digits
    return bool(found["call"] or is_compound) and (expects_code or is_usual)


def _has_only_words(value: str) -> bool:
    """Return whether all its Latin letters could be words."""
    for run in _LETTERS.findall(value):
        words = _HUMPS.findall(run)
        if len(words) > max(1, len(run) / WORD_CHARS_MIN):
            return False
        if any(_UNSPEAKABLE.search(one.lower()) for one in words):
            return False
    return True
