"""Finds phone numbers, and leaves dates, sums, versions and rows of figures alone.

The `phonenumbers` library knows which numbers exist. Its own search needs the writer's country, which a text
does not tell. So candidates are found here by their form, and the library confirms them.
"""

import re
from collections.abc import Iterator
from functools import lru_cache

import phonenumbers

from p2ptrain.data.personal import phone_context
from p2ptrain.data.personal.phone_context import Hint

DIGITS_MIN, DIGITS_MAX = 7, 15

LABELLED_DIGITS_MIN = 5
"""Small countries have such numbers, and others do within a town."""

TRUNK_REGIONS = ("DE", "GB", "FR", "IN", "JP", "NL", "AU", "CN")
"""Their numbers begin with 0. They confirm one that has no groups, or stands among other figures."""

LOOK_CHARS = 60
"""The words before a number that can say what it is."""

_DASH = r"\-\u2010-\u2013"
_SPACE = r" \u00a0\u202f"
_GAP = rf"(?:[{_SPACE}]?[()][{_SPACE}{_DASH}]?| [{_DASH}/] |[{_SPACE}{_DASH}./])"
_REST = rf"(?:{_GAP}?[0-9]){{{LABELLED_DIGITS_MIN - 1},{DIGITS_MAX + 2}}}"
_ALONE = r"(?<![\w+])(?<![0-9][.:/-])"

_RUN = re.compile(rf"[0-9](?:{_GAP}?+[0-9]){{{LABELLED_DIGITS_MIN - 1},}}+")
_CANDIDATE = re.compile(rf"(?:(?<![A-Za-z0-9+])\(?\+ ?|{_ALONE}\(?)[0-9]{_REST}", re.ASCII)
_HAS_FORM = re.compile(
    r"(?:[0-9] )?\([0-9]{2}|\(?(?:\+|0[ -]?[1-9]|00 ?[1-9]|(?:1\D{1,2})?[0-9]{3}\D{1,2}[0-9]{3}\D[0-9]{4})"
)
_GOES_ON = re.compile(r"(?!x|ext)[A-Za-z0-9_]|[.:/-][0-9]")
_BREAK = re.compile(rf"(?<=[0-9])(?:[{_SPACE}]|$)")

_AMERICAN = re.compile(r"(?:1\D{1,2})?\(?[0-9]{3}\D{1,2}[0-9]{3}\D[0-9]{4}")
_WITH_AREA = re.compile(r"(?:[0-9] )?\([0-9]{2,3}\) ?[0-9]{3,5}-(?:[0-9]{4}|[0-9]{2}-[0-9]{2})")
_DATE = re.compile(
    r"[0-9]{1,2}(\D)[0-9]{1,2}\1(?:(?:19|20)[0-9]{2}(?![0-9])|(?<! )[0-9]{2}(?![0-9]|\1))"
    r"|(?:19|20)[0-9]{2}\D(?:[0-9]{1,2}\D[0-9]{1,2}|(?:19|20)[0-9]{2})(?![0-9])"
    r"|0[0-9]{3}-[01][0-9]-[0-3][0-9](?![0-9-])"
    r"|[0-9]{2}/(?:19|20)[0-9]{2}(?![0-9])"
)
_THOUSANDS = re.compile(r"\+? ?[0-9]{1,3}(?:\D[0-9]{3})+")
_AFTER_A_ZERO = re.compile(
    r"\(?0(?:[1-9][0-9]{0,4}(?: 1(?=\)))?|[ -][1-9][0-9]{2})\)?(?:\D{1,3}[0-9]{2,8}){1,4}"
)
_CODE = re.compile(
    r"[0-9]{2}(\D+)(?:[0-9]{2}\1)+[0-9]{2}|[0-9]{4}(?:\D+[0-9]{4})+|[0-9]{2}(\D)[0-9]{2}\D+[0-9]{2}\2[0-9]{2}"
)
"""Bytes, the numbers of a lottery, or times of day."""

_NEXT_IN_A_LIST = re.compile(r"[\"']?(?: ?[,;/、，] ?| (?:or|and|oder|ou|o) |或)[\"']?")

_OTHER_DIGIT = re.compile(r"[^\D0-9]")
_WIDE_SIGNS = str.maketrans("＋－（）", "+-()")


def with_plain_digits(text: str) -> str:
    """Return a text of the same length, with ASCII for the digits of other scripts."""
    if text.isascii() or not _OTHER_DIGIT.search(text):
        return text
    return _OTHER_DIGIT.sub(lambda digit: str(int(digit[0])), text).translate(_WIDE_SIGNS)


def find(text: str) -> Iterator[tuple[int, int]]:
    text = with_plain_digits(text)
    listed = 0  # the end of a number whose label also holds for the next in a list
    for run in _RUN.finditer(text):
        is_short = sum(map(str.isdigit, run[0])) < DIGITS_MIN
        if is_short and not phone_context.may_have_label(_before(text, run.start())):
            continue
        at = max(0, run.start() - len("(+ "))
        while found := _CANDIDATE.search(text, at, run.end()):
            start = found.start()
            is_first = start <= run.start()
            if listed and _NEXT_IN_A_LIST.fullmatch(text, listed, start):
                hint = Hint.MENTIONED
            else:
                hint = phone_context.hint(_before(text, start)) if is_first else Hint.NONE
            end = _end_of_number(text, found, hint, is_first=is_first)
            if end:
                listed = end if hint >= Hint.MENTIONED else 0
                yield start, end
            at = end or start + 1


def _end_of_number(text: str, found: re.Match[str], hint: Hint, *, is_first: bool) -> int:
    """Return where the phone number at the start of some digits ends; 0 if there is none."""
    start = found.start()
    if not (hint or _HAS_FORM.match(found[0])) or _DATE.match(found[0]):
        return 0
    before = _before(text, start)
    if phone_context.numbers_a_thing(before):
        return 0
    # Other figures may follow a number, as in "0123 24 hours".
    ends = [start + one.start() for one in _BREAK.finditer(found[0])]
    numbers = [text[start:end] for end in reversed(ends) if not _GOES_ON.match(text, end)]
    numbers = [one for one in numbers if _may_be_number(one, before, _after(text, start + len(one)), hint)]
    chosen = next(filter(_exists, numbers), None)
    chosen = chosen or next((one for one in numbers if _fits(one, hint) or _is_plausible(one)), None)
    if not chosen and is_first and found[0] in numbers and _has_trunk_form(found[0]):
        chosen = found[0]
    return start + len(chosen) if chosen else 0


def _before(text: str, start: int) -> str:
    return text[max(0, start - LOOK_CHARS) : start]


def _after(text: str, end: int) -> str:
    return text[end : end + LOOK_CHARS]


def _groups(number: str) -> list[str]:
    return re.findall("[0-9]+", number)


def _may_be_number(number: str, before: str, after: str, hint: Hint) -> bool:
    """Rule out decimals, sums and the members of a row of like figures."""
    groups = _groups(number)
    count = sum(map(len, groups))
    fewest = LABELLED_DIGITS_MIN if hint == Hint.LABELLED else DIGITS_MIN
    if not fewest <= count <= DIGITS_MAX + 2 or number.count("(") != number.count(")"):
        return False
    if phone_context.is_in_a_sum(number, before, after):
        return False
    if "." in number and not re.fullmatch(r"(?:\(?\+?[0-9]{1,4}\)? )?[0-9+]+(?:\.[0-9]{2,}){2,}", number):
        return bool(re.fullmatch(r"\([0-9]{3}\) ?[0-9]{3}\.[0-9]{4}", number))
    is_short = count < DIGITS_MIN
    may_be_amount = is_short or hint == Hint.IN_CHINESE or _THOUSANDS.fullmatch(number)
    if may_be_amount and phone_context.has_unit(before, after):
        return False
    if is_short and re.fullmatch(r"[0-9]+(?:00|99)|[0-9]+ 000", number):  # a phone's price
        return False
    if len(groups) == 1:
        return not re.search("[0-9],$", before) or number[0] == "+"
    width = len(groups[0])
    is_even = all(len(one) == width for one in groups) and number[0] != "+"
    neighbour = rf"(?<!\w)[0-9A-Fa-f]{{{width}}}(?!\w)"
    return not (is_even and (re.search(f"{neighbour} $", before) or re.match(f" {neighbour}", after)))


@lru_cache(maxsize=4096)
def _exists(number: str) -> bool:
    """Return whether a number is written as phone numbers are, and lies in a range that is in use."""
    groups = _groups(number)
    digits = "".join(groups)
    if "+" in number:
        is_figure = len(groups) == 1 and len(digits) < 10 and (" " in number or digits.endswith("000"))
        return not is_figure and _is_valid(number)
    if digits.startswith("00"):
        return len(groups) > 1 and len(digits) > 10 and _is_valid(f"+{digits[2:]}")
    if not digits.startswith("0"):
        return bool(_AMERICAN.fullmatch(number)) and _is_valid(number, "US")
    if len(groups) == 1:  # other codes begin with 0 too, and few of those are in a range of mobile phones
        return 10 <= len(digits) <= 12 and any(_is_mobile(number, one) for one in TRUNK_REGIONS)
    is_grouped = len(groups) <= 5 and 2 <= len(groups[0]) <= 6 and min(map(len, groups)) >= 2
    return is_grouped and 9 <= len(digits) <= 12 and any(_is_valid(number, one) for one in TRUNK_REGIONS)


def _fits(number: str, hint: Hint) -> bool:
    """Return whether a number is what the text before it leads one to expect."""
    groups = _groups(number)
    digits = "".join(groups)
    if hint == Hint.LINKED:
        return number == digits and (_exists(f"+{digits}") or _is_plausible(f"+{digits}"))
    if hint == Hint.IN_CHINESE:
        return number == digits and len(digits) == 11 and _is_mobile(number, "CN")
    if hint == Hint.POSSIBLE and number == digits:
        return _is_valid(f"+{digits}") if len(digits) > 10 else _is_valid(digits, "US")
    if hint == Hint.POSSIBLE:
        return len(digits) >= 8 and min(map(len, groups)) >= 2 and not _THOUSANDS.fullmatch(number)
    is_amount = digits.endswith("000") and (number == digits or _THOUSANDS.fullmatch(number))
    return hint == Hint.LABELLED or (hint == Hint.MENTIONED and not is_amount)


def _has_trunk_form(number: str) -> bool:
    """Accept a leading 0 and groups. Between them, the countries that write so use nearly every range."""
    is_long_enough = 8 <= sum(map(str.isdigit, number)) <= 13
    return is_long_enough and bool(_AFTER_A_ZERO.fullmatch(number)) and not _CODE.fullmatch(number)


def _is_plausible(number: str) -> bool:
    """Accept an unmistakable form in a range that the library does not know, as it may be new."""
    if "+" not in number:
        has_marks = not number.replace(" ", "").isdigit()
        return has_marks and bool(_AMERICAN.fullmatch(number) or _WITH_AREA.fullmatch(number))
    parsed = _parsed(number)
    groups = _groups(number)
    is_figure = _THOUSANDS.fullmatch(number) or (len(groups) == 1 and len(groups[0]) < 11)
    possible = phonenumbers.ValidationResult.IS_POSSIBLE
    return bool(parsed and not is_figure and phonenumbers.is_possible_number_with_reason(parsed) == possible)


def _parsed(number: str, region: str | None = None) -> phonenumbers.PhoneNumber | None:
    try:
        return phonenumbers.parse(number, region)
    except phonenumbers.NumberParseException:
        return None


def _is_valid(number: str, region: str | None = None) -> bool:
    parsed = _parsed(number, region)
    return parsed is not None and phonenumbers.is_valid_number(parsed)


def _is_mobile(number: str, region: str) -> bool:
    parsed = _parsed(number, region)
    return parsed is not None and phonenumbers.number_type(parsed) == phonenumbers.PhoneNumberType.MOBILE
