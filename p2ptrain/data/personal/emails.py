"""Finds e-mail addresses."""

import re
from collections.abc import Iterator

NAME_CHARS_MAX = 64
"""Of the part before the @ (RFC 5321)."""

_LETTER = r"[^\W_\u2e80-\ud7ff\u0e00-\u0e7f]"
"""Leaves out the scripts that put no space between an address and the words around it."""

_DOMAIN = re.compile(rf"@((?:(?:{_LETTER}|-){{1,63}}+\.){{1,8}}(?:(?![0-9]){_LETTER}){{2,24}}+)(?![0-9_])")
_NAME_BACKWARDS = re.compile(rf"(?:{_LETTER}|[_.%+'-](?={_LETTER}|[_+-]))+")

_NO_DOMAIN = re.compile(
    r"(self|cls|this|np|jnp|torch)\..*|.*\.(png|jpe?g|gif|svg|webp|js|css|ts|json|txt|UTF)"
)
"""In code, @ also multiplies matrices, and names a picture's density or a package's version."""

_USUAL_ENDS = (".com", ".org", ".net")


def find(text: str) -> Iterator[tuple[int, int]]:
    for domain in _DOMAIN.finditer(text):
        at = domain.start()
        backwards = _NAME_BACKWARDS.match(text[max(0, at - NAME_CHARS_MAX) : at][::-1])
        if backwards is None or _NO_DOMAIN.fullmatch(domain[1]):
            continue
        start = at - backwards.end()
        is_called = text.startswith(("(", "["), domain.end()) and not domain[1].endswith(_USUAL_ENDS)
        is_escape = at - start == 1 and text[start - 1 : start] == "\\"  # as in "\n@pytest.fixture"
        if not (is_called or is_escape or text[start:at] == "git"):
            yield start, domain.end()
