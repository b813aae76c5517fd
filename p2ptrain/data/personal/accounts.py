"""Finds the numbers of payment cards, bank accounts and people, which `python-stdnum` confirms.

One in ten random numbers has a fitting check digit. So a number must also have an issuer's prefix, a form
that nothing else has, or a label.
"""

import re
from collections.abc import Iterator
from importlib import import_module

from p2ptrain.data.personal import labels, phone_context, phone_numbers

Span = tuple[int, int]

LOOK_CHARS = 40
"""More than a label with its signs, or the part of an IBAN that lies beside a run of digits."""

_BLANK = r"[ \t\u00a0\u2007\u2009\u202f\u3000]"
_GAP = rf"(?:{_BLANK}?[-\u2010-\u2015]{_BLANK}?|{_BLANK}?\r?\n|{_BLANK}{{1,2}}|\.)"
_BEGINS, _ENDS = r"(?<![A-Za-z0-9])", r"(?![A-Za-z0-9])"
_NO_FRACTION = r"(?<![0-9]\.)(?<!\b0,)"

_RUN = re.compile(r"[0-9](?:[\s.+\u2010-\u2015-]{0,3}+[0-9]|[A-Za-z][0-9]){6,}+")
"""Every number has such a run, so that most of a text is searched only once."""

_IBAN = re.compile(
    rf"(?:{_BEGINS}|(?<=IBAN))(?:[A-Z]{{2}} |[A-Za-z]{{2}})[0-9]{{2}}(?:{_GAP}?[A-Za-z0-9]){{11,30}}"
)
_COUNTRY = re.compile("[0-9](?:(?<=[A-Za-z]{2}[0-9])|(?<=[A-Za-z]{2} [0-9]))[0-9]")
_WORD = re.compile("[A-Za-z0-9]+")

_CARD = re.compile(
    rf"{_BEGINS}{_NO_FRACTION}(?=([0-9]{{13,19}}|[0-9]{{4}}{_GAP}[0-9]{{6}}{_GAP}[0-9]{{4,5}}"
    rf"|(?:[0-9]{{4}}{_GAP}){{3}}[0-9]{{1,4}})({_BLANK}[0-9]{{3}})?{_ENDS}(?!\.[0-9]))"
)
_ISSUED = re.compile(
    r"(?:4[0-9]{3}|5[1-5][0-9]{2}|220[0-4]|22[2-9][0-9]|2[3-6][0-9]{2}|27[01][0-9]|2720|35[2-8][0-9]|6011"
    r"|62[0-9]{2}|64[4-9][0-9]|65[0-9]{2})[0-9]{12}|3[47][0-9]{13}|3(?:0[0-5]|[68][0-9])[0-9]{11}"
)
"""Visa, Mastercard, Mir, JCB, Discover, UnionPay, American Express and Diners Club, by their lengths."""

_CARD_LABEL = re.compile(
    r"(?:\b(?:cc|pan|visa|amex|maestro)|card|karte|carte|carta|cartão|tarjeta|kaart|\bкарт|卡|カード|카드)"
    r"[^0-9\n]{0,24}\n?$",
    re.IGNORECASE,
)
_LIKE_FIGURES = re.compile(rf"(?:{_GAP}(?<!\n)[0-9]{{4}}{_ENDS}){{0,4}}")

_BY_FORM = {
    "be.nn": r"\d\d\.\d\d\.\d\d-\d{3}\.\d\d",
    "br.cpf": r"\d{3}\.\d{3}\.\d{3}-\d\d",
    "ch.ssn": r"756\.\d{4}\.\d{4}\.\d\d",
    "cl.rut": r"\d\d?\.\d{3}\.\d{3}-[\dKk]",
    "cn.ric": r"\d{6}(?:19|20)\d{9}[\dXx]",
    "fr.nir": r"[12] \d\d \d\d \d[\dAB] \d{3} \d{3} \d\d",
    "it.codicefiscale": r"[A-Z]{6}\d\d[A-Z]\d\d[A-Z]\d{3}[A-Z]",
    "kr.rrn": r"\d{6}-[1-8]\d{6}",
}
_BY_LABEL = {
    "br.cpf": "cpf",
    "ca.sin": "sin(?= ?(?:[:#]|is|no|number))|social insurance",
    "ch.ssn": "ahv|avs",
    "de.idnr": r"steuer-?id\w*|idnr",
    "es.dni": "dni|nif",
    "es.nie": "nie(?=\\W{1,3}[xyz])",
    "fi.hetu": "hetu|henkilötunnus",
    "fr.nir": "nir|sécu|sécurité sociale",
    "gb.nhs": "nhs",
    "in_.aadhaar": "aadhaa?r",
    "nl.bsn": "bsn",
    "pl.pesel": "pesel",
    "ru.inn": "инн",
    "se.personnummer": "personnummer",
    "tr.tckimlik": "kimlik|tckn",
    "ua.rntrc": "рнокпп|іпн",
}
"""Personal numbers, by the library's modules. Those of the second kind look like any other number."""

_FORMED = re.compile(rf"{_BEGINS}{_NO_FRACTION}(?:({')|('.join(_BY_FORM.values())})){_ENDS}", re.ASCII)
_LABELLED = re.compile(
    rf"(?<![^\W_])(?:({')|('.join(_BY_LABEL.values())}))(?![^\W_])[^0-9\n]{{0,20}}?{_BEGINS}"
    r"(?P<number>(?:[xyz]-?)?[0-9](?:[ .+a-]?[0-9]){6,14}(?:-?[a-z](?![a-z]))?)"
)
_ANY_LABEL = re.compile("|".join(_BY_LABEL.values()))


def find(text: str) -> Iterator[Span]:
    text = phone_numbers.with_plain_digits(text)
    for run in _RUN.finditer(text):
        yield from _ibans(text, *run.span())
        yield from _cards(text, *run.span())
        yield from _personal(text, *run.span())


def _is_valid(kind: str, number: str, **how: bool) -> bool:
    """The modules are imported only when a text needs them, as some read large tables."""
    return bool(import_module(f"stdnum.{kind}").is_valid(number, **how))


def _ibans(text: str, start: int, end: int) -> Iterator[Span]:
    """Words may follow an IBAN as its groups do. Its country's length decides."""
    for digits in _COUNTRY.finditer(text, max(0, start - LOOK_CHARS), end):
        first = digits.start() - 2 - (text[digits.start() - 1] == " ")
        found, number = _IBAN.match(text, first), ""
        for word in _WORD.finditer(text, first, found.end() + 1) if found else ():
            number += word[0]
            if len(number) >= 15 and _is_valid("iban", number, check_country=False):
                yield first, word.end()
                break


def is_card(digits: str) -> bool:
    """Return whether digits have the length and the check digit of a payment card."""
    return bool(re.fullmatch("[0-9]{13,19}", digits)) and _is_valid("luhn", digits)


def _cards(text: str, start: int, end: int) -> Iterator[Span]:
    done = -LOOK_CHARS
    for found in _CARD.finditer(text, start, end + 2) if end - start >= 13 else ():
        first = found.start(1)
        # Three more digits are the end of a long number, or else a security code.
        for last in (found.end(1), found.end(2))[: 2 if found[2] else 1] if first >= done else ():
            if _is_card_there(text, first, last, follows_one=first - done <= 2):
                yield first, (done := last)
                break


def _is_card_there(text: str, start: int, end: int, *, follows_one: bool) -> bool:
    groups = _WORD.findall(text, start, end)
    digits, before = "".join(groups), text[max(0, start - LOOK_CHARS) : start]
    if not is_card(digits) or text.count("\n", start, end) > 1:
        return False
    if _CARD_LABEL.search(before):
        return digits[0] not in "01"  # as times in milliseconds begin
    if len(groups) == 1:
        return bool(_ISSUED.fullmatch(digits)) and not phone_context.numbers_a_thing(before)
    is_issued = _ISSUED.fullmatch(digits) or (len(digits) >= 16 and digits[0] in "456")
    if not is_issued or all(one.endswith("0") for one in groups):
        return False
    # A year or the card's expiry may stand beside it, but no row of like figures.
    earlier, later = (_WORD.findall(_row(one)) for one in (before[::-1], text[end : end + LOOK_CHARS]))
    precedes_one = bool(_ISSUED.fullmatch("".join(later))) and is_card("".join(later))
    return len(earlier + later) < 2 or follows_one or precedes_one


def _row(beside: str) -> str:
    found = _LIKE_FIGURES.match(beside)
    return found[0] if found else ""


def _personal(text: str, start: int, end: int) -> Iterator[Span]:
    for found in _FORMED.finditer(text, max(0, start - 6), end + 3):
        if _is_valid(_kind(_BY_FORM, found), found[0]):
            yield found.span()
    first = max(0, start - LOOK_CHARS)
    around = labels.lowered(text[first : end + 3])
    for found in _LABELLED.finditer(around) if _ANY_LABEL.search(around) else ():
        if _is_valid(_kind(_BY_LABEL, found), found["number"].upper()):
            yield first + found.start("number"), first + found.end("number")


def _kind(kinds: dict[str, str], found: re.Match[str]) -> str:
    return next(kind for kind, part in zip(kinds, found.groups(), strict=False) if part)
