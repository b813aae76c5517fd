"""What stands between a label and its value, in prose, Markdown, HTML, settings and code."""

QUOTES = {'"': '"', "'": "'", "`": "`", "“": "”", "„": "“", "‘": "’", "«": "»", "「": "」"}
"""Each opening quote, and its closing one."""

_BLANKS = r"[^\S\r\n]{0,24}+"
_TAG = r"</?(?:b|i|em|strong|code|span|t[dh]|d[dt]|label|br|p)(?: ?/)?>"
_CLOSING = rf"(?:[\"'`*_\])\\”»]|{_TAG}){{0,4}}+"
_SIGN = r"(?:=>|:=|->|::(?=\s)|…:?|\.{3,40}+:?|[:=：＝→]|(?<=\s)[-–—|](?=\s)|(?<!\s)>)"
_VERB = r"(?:(?<=\s)(?:is|was|ist|lautet|est|es|é|è|to|as)(?: now| still)?(?=[\s:])|[是为為は])"
_MARKUP = rf"(?:(?:\*\*?|__?)(?=\s)|{_TAG}){{0,3}}+"
_NEXT_LINE = rf"(?P<next_line>(?:\r?\n){{1,2}}{_BLANKS})"

GAP = (
    rf"{_CLOSING}(?:"
    rf"{_BLANKS}(?:{_VERB}{_BLANKS})?(?P<sign>{_SIGN}){_MARKUP}{_BLANKS}{_NEXT_LINE}?"
    rf"|{_BLANKS}{_VERB}{_BLANKS}"
    r"|(?P<listed>, ?|\()(?=[\"'])"
    rf"|(?=[^\S\r\n]){_BLANKS}"
    rf"|(?<=>)|(?<=[^\x00-\u2e7f]))"
)
"""A pattern. It has a `sign` if the label assigns its value, as a colon does.

A value that is only `listed`, as in `set("password", "...")`, may as well be another name.
"""


def lowered(text: str) -> str:
    """Return a text in lower case and of the same length. Searching it is faster than ignoring the case."""
    return text.replace("İ", "i").lower()


def around_value(name: str) -> tuple[str, str]:
    """Return what to put around a field's value, so that its name is a label. Few texts have these quotes."""
    return f"{name}: 「", "」"
