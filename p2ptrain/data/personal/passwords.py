"""Finds passwords after a label and in a server's address.

A password can have any signs, so whatever follows a label counts, unless it reads as prose or as code.
"""

import re
from collections.abc import Iterator

from p2ptrain.data.personal import labels, wording

CHARS_MIN, CHARS_MAX = 6, 255

UNASSIGNED_CHARS_MIN = 8
"""Where no colon or the like follows the label."""

_CLEAR = (
    "pass(?:word|wort|wd|phrase|code)|kennwort|mot de passe|contraseña|senha|wachtwoord|lösenord|hasło"
    "|пароль|密码|密碼|パスワード|비밀번호"
)
_UNCLEAR = "pass|pwd|pw|psk|mdp|secret(?:_?key)?|identified by"
_ADDITION = (
    r"[0-9]|[ _-]?(?:confirm(?:ation)?|again|value)| \([\w .-]{1,20}\)(?=:)"
    r"| (?:for|of|für)(?: [\w@.'-]{1,30}+){1,3}?(?=[:*]| (?:is|was|ist|lautet)\b)"
)
_LABEL = re.compile(rf"(?:{_CLEAR}|{_UNCLEAR})(?:{_ADDITION})?{labels.GAP}(?=\S)")
_IS_CLEAR = re.compile(_CLEAR)
_USER = re.compile("user|login", re.IGNORECASE)

_SIGN = r"[^\s\x00-\x1f\u2e80-\ud7ff\uff00-\uffef]"
"""Leaves out the scripts that put no space between a password and the words around it."""

_NEXT_SETTING = r"[;&](?:(?:[A-Z]?[a-z]{2,16}+[ _]?){1,4}(?:ID)?|[A-Z_]{3,24})="
_BARE = re.compile(rf"({_SIGN}(?:(?!</[A-Za-z]{{1,20}}>|{_NEXT_SETTING}){_SIGN}){{0,{CHARS_MAX}}})")
_BEFORE_PUNCTUATION = re.compile(r"(\w+)[.,;:)}\]\"']{1,3}")
_AFTER_A_QUOTE = (
    r"[,;.)}\]/>]{0,6}+(?!\S)|[,;)}\]]{1,6}+(?:\\?[\"'{\[]|[A-Za-z_]{3,30}[=:])|[^\x00-\x7f]|</|\0|\\n"
)
_QUOTED = {
    opening: re.compile(rf"(?![,)]?\s)(.{{0,{CHARS_MAX}}}?){re.escape(closing)}(?={_AFTER_A_QUOTE})")
    for opening, closing in {**labels.QUOTES, '\\"': '\\"', "**": "**"}.items()
}
_END_OF_VALUE = re.compile(r"[.,;]?[^\S\n]{0,24}+(?:$|[\n\0|]|</)|[;&]\w")

_IN_A_URL = re.compile(rf"://[^\s:/]{{0,64}}:(?![0-9]{{1,5}}/)((?:(?!://)\S){{1,{CHARS_MAX}}})@[\w\[]")
_BEFORE_A_HOST = re.compile(r":(?<=\w:)(?!//)([^\s:]{6,64})@(?:localhost|tcp\(|[0-9]{1,3}\.[0-9])")
_FOR_CURL = re.compile(r" -(?:u|-user) [\"']?[\w.@-]{1,64}:(\S{6,255}?)[\"']?(?!\S)")
_FOR_MYSQL = re.compile(r"mysql.{0,80}? -p[\"']?(\S{6,255}?)[\"']?(?!\S)")

_NO_PASSWORD = re.compile(r"[\W\d]*|~?/[a-z]{2,}(?:/.*)?|[A-Z]:\\.*")
"""After an unclear label: a sum, or the working directory."""

_ABOUT_A_PASSWORD = re.compile(
    rf".*(?:{_CLEAR}|secret|_).*|.*(?:ed|ing|ion|ent|ect|[ai]ble)\W*|\W.*|pass|pwd|token"
    "|string|optional|invalid|unknown|hidden|forgotten|boolean|varchar|default|example|mandatory|mismatch"
)
"""Words that describe the field, as in `password: required`."""


def find(text: str) -> Iterator[tuple[int, int]]:
    for label in _LABEL.finditer(labels.lowered(text)):
        if span := _after(label, text):
            yield span
    for pattern in (_IN_A_URL, _BEFORE_A_HOST, _FOR_CURL, _FOR_MYSQL):
        yield from (one.span(1) for one in pattern.finditer(text) if _is_password(one[1], is_stated=True))


def _after(label: re.Match[str], text: str) -> tuple[int, int] | None:
    """Return where the password after a label is, if there is one."""
    is_clear = bool(_IS_CLEAR.match(label[0]))
    if not (is_clear or _is_label(label, text)):
        return None
    quoted = _quoted(text, label.end())
    found = quoted or _bare(text, label.end())
    if found is None or len(value := found[1]) < (CHARS_MIN if label["sign"] else UNASSIGNED_CHARS_MIN):
        return None
    is_assigned = " =" in label[0]
    if not quoted and wording.is_code(value, expects_code=is_assigned or "pass" in value.lower()):
        return None
    if not is_clear and (
        _NO_PASSWORD.fullmatch(value) or (value.isalpha() and not (quoted or label["sign"]))
    ):
        return None
    is_alone = (
        label["sign"] and not (is_assigned or label["next_line"]) and _END_OF_VALUE.match(text, found.end(1))
    )
    is_stated = (
        bool(quoted or is_alone)
        and not label["listed"]
        and (is_clear or label[0].startswith(("pw", "identified")))
    )
    return found.span(1) if _is_password(value, is_stated=is_stated) else None


def _is_label(unclear: re.Match[str], text: str) -> bool:
    """Tell `DB_PASS=` and `dbPwd:` from `bypass:` and `let him pass:`."""
    start = unclear.start()
    before = text[max(0, start - 2) : start]
    if before[-1:].isalpha() and not (before[-1].islower() and text[start].isupper()):
        return False
    if unclear[0].startswith(("pass", "secret")):
        is_in_prose = text[start].islower() and re.fullmatch("[a-z,] ", before)
        return bool(unclear["sign"] and (not is_in_prose or _USER.search(text, max(0, start - 50), start)))
    return not re.match("[a-z]+[0-9]", unclear[0])


def _quoted(text: str, at: int) -> re.Match[str] | None:
    opening = next((one for one in (text[at : at + 2], text[at]) if one in _QUOTED), "")
    return _QUOTED[opening].match(text, at + len(opening)) if opening else None


def _bare(text: str, at: int) -> re.Match[str] | None:
    """Punctuation at the end belongs to the password if that has any other."""
    found = _BARE.match(text, at)
    return found and (_BEFORE_PUNCTUATION.fullmatch(text, *found.span()) or found)


def _is_password(value: str, *, is_stated: bool) -> bool:
    """Words count only where they are *stated*: in quotes, or alone after a label."""
    if wording.is_prose(value):
        return is_stated and not (wording.is_placeholder(value) or _ABOUT_A_PASSWORD.fullmatch(value.lower()))
    return not wording.is_placeholder(value)
