"""Opens a text file in the encoding that chardet finds, and says so unless that is Unicode."""

import codecs
import hashlib
import io
import os
import re
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import islice
from pathlib import Path
from typing import IO, Any
from unicodedata import category

from p2ptrain.data.sources.limits import RECORD_CHARS_MAX, unreadable
from p2ptrain.data.sources.packed import open_bytes, unpacked_name
from p2ptrain.data.sources.reading_report import ReadingReport, listed
from p2ptrain.protocol.errors import reading
from p2ptrain.protocol.limits import KIB, MIB

MIXED = "utf-8 and cp1252"
"""What comes of pasting one file into another. It also reads either of the two."""

ENCODINGS = (
    *("ascii", "utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32", "utf-32-le", "utf-32-be"),
    *(f"cp{page}" for page in (*range(1250, 1258), 850, 852, 866, 874, 932, 949)),
    *("koi8-r", "koi8-u", "mac-cyrillic", "mac-roman", "iso8859-2", "iso8859-5", "iso8859-7"),
    *("gb18030", "big5", "euc-jp"),
)
"""Those that people save files in. Rarer ones only draw wrong guesses."""

LATIN = ("cp1250", "cp1252")
EVIDENCE_MIN = 4
"""Fewer distinct bytes beyond ASCII fit any encoding, unless their words have Latin letters."""

WORD = re.compile(rb"[@-\xff]+")
SAMPLE_BYTES = 64 * KIB
WORDS_MAX = 20_000
HINT = "save it as UTF-8, or name its encoding as in `--set encoding=cp1251`"

_SAVE = (
    "save it as plain text or CSV in UTF-8, as with pandoc or pdftotext; if it is an archive, unpack it first"
)
_BINARY = "it is not plain text"
_ONLY_LOOKS_LIKE_TEXT = {
    b"version https://git-lfs": ("it is only a pointer of Git LFS", "run `git lfs pull`"),
    b"{\\rtf": (_BINARY, _SAVE),
}

_DOCUMENTS = ("application/pdf", "application/zip")
"""They can begin like text. Other media types prove nothing: a table's `BMI` begins like a bitmap."""

_USUAL = "\t\n\v\f\r\x1a\x1b"
_ORDINARY = _USUAL.encode() + bytes(range(32, 256))
_STRANGE_SHARE = 0.01
"""Text has hardly any characters that mean nothing. Numbers of 16 bits, such as token ids, have many."""


def _as_western(error: Any) -> tuple[str, int]:
    return error.object[error.start : error.end].decode("cp1252", "replace"), error.end


codecs.register_error(MIXED, _as_western)


def detect(sample: bytes, encodings: Iterable[str] = ENCODINGS) -> tuple[str, str]:
    """Return the encoding, which is empty unless this is text, and the media type."""
    import chardet

    found = chardet.detect(
        sample, max_bytes=len(sample) or 1, prefer_superset=True, include_encodings=encodings
    )
    return codecs.lookup(found["encoding"]).name if found["encoding"] else "", found["mime_type"] or ""


def suffix_of(file: Path) -> str:
    return Path(unpacked_name(file.name.lower())).suffix


def name_key(file: Path) -> str:
    """Stands for a file's name where that must not show, as in an export."""
    return hashlib.sha256(os.fsencode(file.name)).hexdigest()[:16]


@contextmanager
def open_text(file: Path, encoding: str, report: ReadingReport) -> Iterator[IO[str]]:
    """Open text, compressed or not, with any line endings. `encoding`, if given, is for all but Unicode.

    Raises:
        ConfigError: the file is unreadable or not text, or its encoding does not fit.
    """
    try:
        with open_bytes(file) as stream:
            found = unicode_of(file, stream) or _older_encoding(file, stream, encoding, report)
            stream.seek(0)
            codec = ("utf-8-sig", MIXED) if found == MIXED else (found, "strict")
            with io.TextIOWrapper(stream, *codec) as text:
                yield text
    except UnicodeDecodeError as error:
        near = error.object[max(0, error.start - 30) : error.end]
        raise unreadable(file, f"its encoding does not fit at the end of {near!r}", HINT) from None
    except OSError as error:
        raise unreadable(file, error.strerror or error, "check the file and its permissions") from None


def why_not_text(file: Path) -> str:
    """Judge a file by its beginning; "" if it is text."""
    with reading(file), open_bytes(file) as stream:
        head = stream.read(SAMPLE_BYTES)
        return _refusal(head, *detect(head))[0]


def _refusal(head: bytes, encoding: str, media_type: str) -> tuple[str, str]:
    for start, refusal in _ONLY_LOOKS_LIKE_TEXT.items():
        if head.startswith(start):
            return refusal
    if media_type == "application/x-tar":
        return "it is a tar archive", _SAVE
    text = head.decode(encoding if _is_wide(encoding) else "ascii", "replace")
    strange = sum(
        count
        for one, count in Counter(text).items()
        if category(one) in ("Cc", "Cn", "Co") and one not in _USUAL
    )
    if media_type not in _DOCUMENTS and strange <= max(1, _STRANGE_SHARE * len(text)):
        return "", ""
    is_named = not (encoding or media_type.endswith("octet-stream"))
    return f"{_BINARY}, but {media_type}" if is_named else _BINARY, _SAVE


def _is_wide(encoding: str) -> bool:
    return encoding.startswith(("utf-16", "utf-32"))


def unicode_of(file: Path, stream: IO[bytes]) -> str:
    """Return the encoding of a file that is Unicode throughout. Raises ConfigError if it is not text."""
    head = stream.read(SAMPLE_BYTES)
    found, media_type = detect(head)
    if any(refusal := _refusal(head, found, media_type)):
        raise unreadable(file, *refusal)
    if _is_wide(found):
        return found
    decoder, unbroken = codecs.getincrementaldecoder("utf-8")(), 0
    try:
        for block in _blocks(stream):
            decoder.decode(block[:1] if block.isascii() else block)  # only its start could be wrong
            unbroken = 0 if b"\n" in block or b"\r" in block else unbroken + len(block)
            if unbroken > RECORD_CHARS_MAX:  # it is JSON, or a record that its reader should refuse soon
                return MIXED
        decoder.decode(b"", final=True)
    except UnicodeDecodeError:
        return ""
    return MIXED


def _older_encoding(file: Path, stream: IO[bytes], given: str, report: ReadingReport) -> str:
    if given == MIXED:
        return MIXED
    if any(
        len(one.translate(None, _ORDINARY)) > max(1, _STRANGE_SHARE * len(one)) for one in _blocks(stream)
    ):
        raise unreadable(file, f"{_BINARY} throughout", _SAVE)
    if not (found := given or guess(foreign_words(stream))):
        raise unreadable(file, "it is not UTF-8, and its encoding is unclear", HINT)
    sample = b" ".join(dict.fromkeys(islice(foreign_words(stream), 100)))
    text = sample.decode("utf-8", MIXED) if found == MIXED else sample.decode(found, "replace")
    what = f"read as {found}; if that is wrong, use `--set encoding=NAME`"
    report.note("file", what, f"{file.name}: {listed(text.split()[:3])}")
    return found


def _blocks(stream: IO[bytes]) -> Iterator[bytes]:
    stream.seek(0)
    return iter(partial(stream.read, MIB), b"")


def foreign_words(stream: IO[bytes]) -> Iterator[bytes]:
    """Yield the words that are not ASCII. In a table, numbers and time stamps would drown them."""
    for block in (one for one in _blocks(stream) if not one.isascii()):
        yield from (one for one in WORD.findall(block) if not one.isascii())


def guess(words: Iterable[bytes]) -> str:
    """Return the encoding of a file that is not UTF-8 throughout, by its foreign words; "" if unclear."""
    distinct = dict.fromkeys(islice(words, WORDS_MAX))
    others = [one for one in distinct if "\ufffd" in one.decode(errors="replace")]
    if len(others) <= len(distinct) / 4:
        return MIXED
    sample = b" ".join(others)
    is_scant = len({one for one in sample if one > 127}) < EVIDENCE_MIN
    is_latin = is_scant and re.search(b"[A-Za-z]", sample)
    found = detect(sample, LATIN if is_latin else ENCODINGS)[0]
    if found == "cp1252":
        return found if len(others) == len(distinct) else MIXED
    return "" if is_scant and not is_latin else found
