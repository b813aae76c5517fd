"""The forms in which corpora wrap their text. Each has a reader, or a refusal that names a converter.

A form is known by how its text begins, whatever its file is called. A new one goes into `FORMS`.
"""

import html
import io
import re
from collections.abc import Callable, Iterator
from functools import partial
from html.parser import HTMLParser
from itertools import chain
from pathlib import Path
from typing import IO, NamedTuple

from p2ptrain.data.sources import limits, packed
from p2ptrain.data.sources.encoding import MIXED, open_text, suffix_of
from p2ptrain.data.sources.limits import unreadable
from p2ptrain.data.sources.reading_report import ReadingReport
from p2ptrain.protocol.errors import reading

Documents = Iterator[tuple[str, str]]
"""The place and the text of each."""

Read = Callable[[Path, str, ReadingReport], Documents]
"""It takes a file, and the encoding that the user has named."""

_ARTICLE = '<doc id="'
_PAGES = "extract the pages' text with trafilatura"


class Form(NamedTuple):
    name: str
    start: str
    read: Read | None = None
    hint: str = ""


def _whole(file: Path, stream: IO[str]) -> str:
    text = stream.read(limits.RECORD_CHARS_MAX + 1)
    limits.check_record(file, len(text), "its text")
    return text


def _articles(file: Path, encoding: str, report: ReadingReport, *, unescapes: bool = True) -> Documents:
    """Yield what stands between `<doc id="…">` and `</doc>`. WikiExtractor has no reader for it."""
    with open_text(file, encoding, report) as stream:
        lines = iter(partial(stream.readline, limits.RECORD_CHARS_MAX + 1), "")
        run, first = io.StringIO(), 1
        for number, line in enumerate(chain(lines, ["</doc>"]), 1):
            if line.startswith((_ARTICLE, "</doc>")):
                if text := run.getvalue().strip():
                    yield f"line {first}", html.unescape(text) if unescapes else text
                run, first = io.StringIO(), number + 1
            else:
                limits.check_record(file, run.tell() + run.write(line), f"the article in line {first}")


def _crawl(file: Path, _encoding: str, report: ReadingReport) -> Documents:
    from warcio.archiveiterator import WARCIterator
    from warcio.exceptions import ArchiveLoadFailed

    has_text = False
    with reading(file), packed.open_bytes(file) as stream:
        try:
            for number, record in enumerate(WARCIterator(stream), 1):
                if record.rec_type in ("conversion", "resource") and "text/plain" in (
                    record.content_type or ""
                ):
                    limits.check_record(file, record.length or 0, f"record {number}")
                    content, has_text = record.raw_stream.read(limits.RECORD_CHARS_MAX), True
                    if len(content) == record.length:
                        yield f"record {number}", content.decode("utf-8", MIXED).strip()
                    else:
                        report.leave_out("record", "it is cut off", f"{file.name} record {number}")
                elif record.rec_type != "warcinfo":
                    report.leave_out("record", "no plain text", f"{file.name} record {number}")
        except ArchiveLoadFailed:
            raise unreadable(file, "a WARC record in it is damaged", "download it again") from None
    if not has_text:
        raise unreadable(file, "it is a WARC file without plain text", f"use its WET file, or {_PAGES}")


class _Page(HTMLParser):
    """Collects the text that a browser shows, without that of menus."""

    HIDDEN = frozenset(("script", "style", "title", "template", "noscript", "svg", "nav", "footer"))
    LINES = frozenset(("br", "li", "tr", "dt", "dd", "div"))
    PARAGRAPHS = re.compile(r"p|h\d|pre|blockquote|table|[uod]l|section|article|header|main|figure|hr")

    def __init__(self) -> None:
        super().__init__()
        self.text = io.StringIO()
        self._open = dict.fromkeys((*self.HIDDEN, "pre"), 0)
        self._gap = ""

    def handle_starttag(self, tag: str, attrs: object) -> None:
        self._pass(tag, 1)

    def handle_endtag(self, tag: str) -> None:
        self._pass(tag, -1)

    def _pass(self, tag: str, depth: int) -> None:
        if tag in self._open:
            self._open[tag] = max(0, self._open[tag] + depth)
        gap = (
            "\n\n"
            if self.PARAGRAPHS.fullmatch(tag)
            else "\n"
            if tag in self.LINES
            else " " * (tag in ("td", "th"))
        )
        self._gap = max(self._gap, gap, key=("", " ", "\n", "\n\n").index)

    def handle_data(self, data: str) -> None:
        if any(self._open[one] for one in self.HIDDEN):
            return
        self._gap = self._gap or " " * (data[:1].isspace() and not self._open["pre"])
        if text := data if self._open["pre"] else " ".join(data.split()):
            self.text.write(self._gap + text)
            self._gap = " " * (data[-1].isspace() and not self._open["pre"])


def _page(file: Path, encoding: str, report: ReadingReport) -> Documents:
    with open_text(file, encoding, report) as stream:
        (page := _Page()).feed(_whole(file, stream))
    page.close()
    yield "", _without_licence(page.text.getvalue())


def _book(file: Path, encoding: str, report: ReadingReport) -> Documents:
    with open_text(file, encoding, report) as stream:
        lines = iter(partial(stream.readline, limits.RECORD_CHARS_MAX + 1), "")
        book, first, is_inside = io.StringIO(), 1, False
        for number, line in enumerate(chain(lines, ["*** END OF THE PROJECT GUTENBERG"]), 1):
            if (mark := _MARK.match(line)) or book.tell() > limits.RECORD_CHARS_MAX // 4:
                if is_inside or book.tell() > LICENCE_CHARS_MAX:
                    yield f"line {first}", book.getvalue().strip("\n")
                book, first = io.StringIO(), number + bool(mark)
                is_inside = mark[1].upper() == "START" if mark else True
            if not mark:
                limits.check_record(file, book.write(line), f"line {number}")


LICENCE_CHARS_MAX = 30_000
"""More than this outside the marks is other text, which has been joined to the book."""

_MARK = re.compile(r"^\*\*\* ?(START|END) OF TH(?:E|IS) PROJECT GUTENBERG.*", re.I | re.M)


def _without_licence(text: str) -> str:
    parts = _MARK.split(text)
    return (parts[2] if parts[1:2] == ["START"] else parts[0]).strip()


def _subtitles(file: Path, encoding: str, report: ReadingReport) -> Documents:
    import pysubs2

    with open_text(file, encoding, report) as stream:
        try:
            found = pysubs2.SSAFile.from_string(_whole(file, stream))
        except (pysubs2.Pysubs2Error, ValueError, LookupError) as error:
            raise unreadable(
                file, f"its subtitles are damaged: {error}", "convert them with ffmpeg"
            ) from None
    yield "", "\n".join(html.unescape(one.plaintext).strip() for one in found.get_text_events())


def _lines(line: str, later: str = "") -> str:
    """Return the pattern of a text that begins with such a line, and soon has two that go on with `later`."""
    return rf"{line}(?:.*\n(?:.*\n){{0,40}}?{line}{later}){{2}}"


_XML = r"(?:<\?xml[^>]*>\s*)?(?:<!--(?s:.*?)-->\s*)*+"
_TIME = r"\d\d?[:.]\d\d(?:[:.]\d\d)?"
_DATE = r"\d{1,4}[-./] ?\d\d?[-./] ?\d{1,4}\.?"
_WHATSAPP = rf"\u200e?\[?{_DATE},? \D{{0,4}}{_TIME}(?:\W?[AaPp]\.?\s?[Mm]\.?)?(?:\] | - )"
_CHAT = "save it as CSV with the columns `sender` and `text`"

WIKI = Form("a wiki's dump, full of markup", "<mediawiki ", hint="extract its text with WikiExtractor")
PAGE = Form("a web page", rf"(?i:{_XML}<(?:!doctype html|html|head|body)\b)", _page)

FORMS = (
    Form("WikiExtractor's output", _ARTICLE, _articles),
    Form("a WARC or WET file", r"WARC/\d", _crawl),
    WIKI._replace(start=_XML + WIKI.start),
    Form(
        "Telegram's export as HTML",
        r"(?s:<!DOCTYPE html>.{,200}<title>Exported Data<)",
        hint="export it as JSON",
    ),
    PAGE,
    Form("XML", r"<\?xml|<(?:TEI|tmx|corpus|rss)\b", hint="extract its text with pandoc or xmlstarlet"),
    Form("a notebook", r'\{\s*"cells"\s*:', hint="convert it with `jupyter nbconvert --to markdown`"),
    Form("subtitles", r"WEBVTT|\[Script Info]|\d+ *\n[\d:,.]+ --> \d", _subtitles),
    Form(
        "a book from Project Gutenberg",
        r"(?i:(?:.*\n){,100}?\*\*\* ?START OF TH(?:E|IS) PROJECT GUTENBERG)",
        _book,
    ),
    Form(
        "WhatsApp's export, or a log",
        _lines(_WHATSAPP, r"[^:\n]+: "),
        hint=f"{_CHAT}, as `whatstk-to-csv` does",
    ),
    Form("Discord's export as text", r"={20,}\nGuild: ", hint="have DiscordChatExporter write CSV or JSON"),
    Form(
        "a chat's log",
        r"(?:--- .*\n)*" + _lines(rf"\[?[-\d T]{{,11}}{_TIME}]? <[^>\n]+> "),
        hint=f"{_CHAT}, as with sed",
    ),
    Form(
        "a mailbox",
        r"From \S+ +\w{3} \w{3} .*\n[\w-]+: ",
        hint="extract its text with Python's module `mailbox`",
    ),
    Form(
        "a treebank",
        r"(?:#.*\n)*1(?:-\d)?(?:\t[^\t\n]+){9}\n",
        hint="convert it with `udapy write.Sentences`",
    ),
    Form(
        "a list of numbered sentences", _lines(r"\d+\t(?=[^\t\n]*\n)"), hint="drop the numbers with `cut -f2`"
    ),
)

EARLIER_FORMS = (FORMS[0]._replace(read=partial(_articles, unescapes=False)), WIKI)
"""For a reader that `is_earlier`."""


def reader_of(file: Path, head: str, forms: tuple[Form, ...] = FORMS) -> Read | None:
    """Return None if the text has no wrapping. Raises ConfigError for one that must be converted first."""
    head = head.replace("\r\n", "\n").replace("\r", "\n").lstrip() if forms is FORMS else head
    form = next((one for one in forms if re.match(one.start, head)), None)
    if not form and PAGE in forms and suffix_of(file) in (".html", ".htm"):  # a part of a page
        form = PAGE
    if form and not form.read:
        raise unreadable(file, f"it is {form.name}", form.hint)
    return form.read if form else None
