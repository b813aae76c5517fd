"""Whether the text around some digits makes them a phone number, an amount, or part of a sum."""

import re
from enum import IntEnum

NEAR_CHARS = 20
"""A link or a label of one word begins no further before its number."""


class Hint(IntEnum):
    """How strongly the text before some digits announces a phone number."""

    NONE = 0
    IN_CHINESE = 1
    """Chinese writes a mobile number as eleven digits, with nothing around them."""
    LINKED = 2
    """A messenger's mention or link, which has a country code but no plus."""
    POSSIBLE = 3
    """A label that other things have too, such as `To:`."""
    MENTIONED = 4
    """A word that often means a phone, such as `cell`."""
    LABELLED = 5


_BEGINS = r"(?:(?<![^\W\d_\u2e80-\ud7ff])|(?-i:(?<=[a-z]{2})(?=[A-Z])))"
"""Of a word, also in `homePhone` and after Chinese."""

_NOUNS = (
    r"t[eé]l|tlfn?o?|(?:tele|télé|cell|mobile|home|work)?phone|t[eé]l[eé]fo+n\w{0,8}|ph|mobile?|mob|móvil"
    r"|celular|cellulare|telemóvel|(?:tele)?fax|landline|hotline|helpline|whats ?app|viber|msisdn|wa_?id"
    r"|(?:ruf|handy|mobil|fax)(?:nummer|nr)|festnetz|(?:my|our|contact|cell)[ _]?(?:number|no)"
    r"|(?:mein\w{0,2} nummer|mon numéro|mi número)|тел(?:ефон\w{0,2})?|моб\w{0,6}|τηλ\w{0,6}|هاتف|טלפון|फ़?ोन"
)
_UNSPACED = (
    "(?:电话|電話|手机|手機|携帯|联系方式|号码|전화|휴대폰|연락처|โทร|☎|📞|📱)[号號码碼番번호是为為は는]{0,4}"
)
_WHOM = "me|us|him|her|them|mich|uns|moi|nous"
_REQUESTS = f"(?:call|ring|text|reach|contact|message) (?:{_WHOM})|be reached (?:at|on)"
_ALSO_OTHER_THINGS = "phones|cell|handy|portable|gsm|sms|callto|call|dial"
_FILLER = (
    rf"{_WHOM}|at|on|is|was|no|nr|num|numbers?|nummer|numéro|número|ist|est|es|to|now|new|back|unter|au"
    "|home|work|office|private|main|direct|type|voice|pref|value|b|strong|span|td|th|dt|dd|br"
)
_SIGNS = r"[^\w\n\0$€£¥₹.!?]|_|(?<![a-z]{5})\.|(?<=[:：>])\r?\n{1,2}"
"""A label's reach ends with its sentence or its line, unless it has a colon."""

_ADDITION = rf"(?:{_SIGNS}){{0,6}}+(?:{_FILLER})(?![a-z])| ?[12](?=\W{{0,2}}:)|\.? ?\([^\W\d]{{1,16}}\)"
_GAP = rf"(?:{_ADDITION}){{0,5}}(?:{_SIGNS}|&nbsp;){{0,24}}+$"

_ANY_LABEL = re.compile(f"{_UNSPACED}|{_NOUNS}|{_REQUESTS}|{_ALSO_OTHER_THINGS}")
_LABEL = re.compile(
    rf"(?:{_UNSPACED}|{_BEGINS}(?:{_NOUNS}|{_REQUESTS}|(?P<unclear>{_ALSO_OTHER_THINGS})))"
    rf"(?!\($){_GAP}",
    re.IGNORECASE,
)
_POSSIBLE = re.compile(
    rf"{_BEGINS}(?:(?i:contact|kontakt|to|from|sender|recipient|caller|address|home|work|office|number|signal"
    r"|telegram)|[TMP])[\"'*]{0,2}\s?(?:[:：]|=(?=\"))\W{0,6}$"
)
_LABEL_OF_A_CLAUSE = re.compile(
    rf"{_BEGINS}(?:{_NOUNS})\b[^\n0-9]{{0,40}}[:：.,;?!]\W{{0,6}}$", re.IGNORECASE
)
_LINK = re.compile(r"(?:(?<![A-Za-z0-9])@\W?|\b(?:wa|t)\.me/(?:c/)?)$")
_CHINESE = re.compile("[\u4e00-\u9fff][：:，]? ?$")
_NUMBERING = re.compile(
    r"\b(?:isbn(?:-1[03])?|issn|doi|order|invoice|serial|part|sku|version|build|id|ref)"
    r"(?:[ .]{1,2}(?:no|nr|number|is))?[ .:=#\"']{1,4}$",
    re.IGNORECASE,
)

_UNIT = re.compile(r",[0-9]{1,2}(?![0-9])| ?(?:[$€£¥₹%元円]|[A-Z]{3}\b)")
_TIMES = r" [*×^] |[*×^]"
_EQUALS = r" = ?|=(?!20\b|0[9AD]|[0-9][A-F]) ?"
"""Mail may write a blank as `=20`."""

_OPERATOR_BEFORE = re.compile(rf"[0-9)](?:{_TIMES}| ?\+ )$")
_OPERATOR_AFTER = re.compile(rf"(?:\)?(?:{_TIMES}|{_EQUALS}| ?\+ |\+)|\) ?/ ?)[-(<$]{{0,2}}[0-9]")
_OPERAND = re.compile(r"(?:[0-9)\]]|\b[a-z]|_\w+) ?$")
_TERM = re.compile(r"\+ (?:[0-9]+|[0-9]{1,3}(?:\D[0-9]{3})+)")
_ROUND_TERMS = re.compile(r"[1-9][0-9]*0(?: ?- ?[1-9][0-9]*0)+")


def may_have_label(before: str) -> bool:
    """Most figures have none, and this tells that much sooner than `hint`."""
    return bool(_ANY_LABEL.search(before.lower()))


def hint(before: str) -> Hint:
    is_likely = may_have_label(before)
    if is_likely and (label := _LABEL.search(before)):
        return Hint.MENTIONED if label["unclear"] else Hint.LABELLED
    near = max(0, len(before) - NEAR_CHARS)
    if _LINK.search(before, near):
        return Hint.LINKED
    if _POSSIBLE.search(before, near) or (is_likely and _LABEL_OF_A_CLAUSE.search(before)):
        return Hint.POSSIBLE
    return Hint.IN_CHINESE if _CHINESE.search(before, near) else Hint.NONE


def numbers_a_thing(before: str) -> bool:
    return bool(_NUMBERING.search(before))


def has_unit(before: str, after: str) -> bool:
    return bool(_UNIT.match(after)) or before.rstrip().endswith(tuple("$€£¥₹"))


def is_in_a_sum(number: str, before: str, after: str) -> bool:
    """Return whether a number is a term, or its dashes are minus signs."""
    if number.startswith("+"):
        return bool(_TERM.fullmatch(number) and (_OPERAND.search(before) or _OPERATOR_AFTER.match(after)))
    if number.lstrip("(").startswith("0"):
        return False
    if _OPERATOR_BEFORE.search(before) or _OPERATOR_AFTER.match(after):
        return True
    return bool(_ROUND_TERMS.fullmatch(number)) and not hint(before)
