"""Opens a text file in whatever encoding it has, and says so unless that is Unicode."""

import codecs
import io
import re
import unicodedata
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import IO, Any

from p2ptrain.protocol.errors import reading
from p2ptrain.protocol.limits import KIB, MIB
from p2ptrain.tasks._data.sources.account import Account, listed
from p2ptrain.tasks._data.sources.packed import open_bytes, unpacked_name
from p2ptrain.tasks._data.sources.packed import unreadable as unreadable

MIXED = "utf-8 and cp1252"
"""What comes of pasting one file into another. The first reader took every file for this."""

MARKS = {
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}
CANDIDATES = (
    *(f"cp{page}" for page in (*range(1250, 1259), 850, 866, 874, 932, 949)),
    *("gb18030", "big5", "euc-jp", "koi8-r", "iso8859-2", "mac-roman"),
)
ALPHABETS = ("äöüßé", "àâçéèêëîïôùûœ", "áéíóúñü", "áàâãçéêíóôõú", "àèéìòù", "åæøäöé")
SYMBOLS = "€£¥¢‘’“”„«»–—…•°§©®™±²³µ½¼¾×·¿¡ºª´\xa0"
"""Text that keeps to one of these alphabets is Windows-1252. chardet misjudges a table with only `€`."""

EVIDENCE_MIN = 4
"""Fewer distinct bytes beyond ASCII fit any encoding."""

WORD = re.compile(rb"[@-\xff]+")
SAMPLE_BYTES = 64 * KIB
HINT = "save it as UTF-8, or name its encoding as in `--set encoding=cp1251`"

_SAVE = "save it as plain text or CSV, in UTF-8"
_BINARY = "it is not plain text"
_NOT_TEXT = {
    rb"(?s:.){257}ustar[\0 ]": (f"{_BINARY}, but a tar archive", "unpack it first"),
    rb"7z\xbc\xaf|Rar!\x1a|\x04\x22\x4d\x18": (
        f"{_BINARY}, but compressed by 7z, rar or lz4",
        "unpack it first",
    ),
    rb"version https://git-lfs": ("it is only a pointer of Git LFS", "run `git lfs pull`"),
    rb"%PDF-|PK\x03\x04|\{\\rtf": (_BINARY, _SAVE),
}
"""How other files begin, what they are, and what to do."""

_CONTROL = bytes(set(range(32)) - set(b"\t\n\v\f\r\x1a\x1b"))
_CONTROL_SHARE = 0.01
"""Text has hardly any of these bytes, and compressed data has a tenth."""


def _as_western(error: Any) -> tuple[str, int]:
    return error.object[error.start : error.end].decode("cp1252", "replace"), error.end


codecs.register_error(MIXED, _as_western)


def suffix_of(file: Path) -> str:
    return Path(unpacked_name(file.name.lower())).suffix


@contextmanager
def open_text(file: Path, encoding: str, account: Account) -> Iterator[IO[str]]:
    """Open text, compressed or not, with any line endings. `encoding`, if given, is for all but Unicode.

    Raises:
        ConfigError: the file is unreadable or not text, or its encoding is unclear.
    """
    try:
        with open_bytes(file) as stream:
            found = _encoding_of(file, stream, encoding, account)
            stream.seek(0)
            errors = MIXED if MIXED in (found, encoding) else "strict"
            with io.TextIOWrapper(stream, "utf-8-sig" if found == MIXED else found, errors) as text:
                yield text
    except UnicodeDecodeError as error:
        near = error.object[max(0, error.start - 30) : error.end]
        raise unreadable(file, f"its encoding does not fit at the end of {near!r}", HINT) from None
    except OSError as error:
        raise unreadable(file, error.strerror or error, "check the file and its permissions") from None


def why_not_text(file: Path) -> str:
    """Judge a file by its beginning; "" if it is text."""
    with reading(file), open_bytes(file) as stream:
        return _refusal(stream.read(SAMPLE_BYTES))[0]


def _refusal(head: bytes) -> tuple[str, str]:
    for start, refusal in _NOT_TEXT.items():
        if re.match(start, head):
            return refusal
    return (_BINARY, _SAVE) if _is_binary(head) and not _wide_encoding(head) else ("", "")


def _is_binary(block: bytes) -> bool:
    return len(block) - len(block.translate(None, _CONTROL)) > max(1, _CONTROL_SHARE * len(block))


def _wide_encoding(head: bytes) -> str:
    """Recognise UTF-16 and UTF-32. Numbers of 16 bits, such as token ids, have the same pattern of zeros."""
    found = next((name for mark, name in MARKS.items() if head.startswith(mark)), "")
    even = head[::2].count(0)
    odd = head[1::2].count(0)
    if not found and max(even, odd) > max(20 * min(even, odd), len(head) / 20):
        found = "utf-16-le" if odd > even else "utf-16-be"
    text = head.decode(found, "replace") if found else ""
    strange = sum(unicodedata.category(one) in ("Cc", "Cn", "Co") for one in text if one not in "\t\n\r\f")
    return found if strange <= max(1, _CONTROL_SHARE * len(text)) else ""


def _encoding_of(file: Path, stream: IO[bytes], given: str, account: Account) -> str:
    head = stream.read(SAMPLE_BYTES)
    if any(refusal := _refusal(head)):
        raise unreadable(file, *refusal)
    if wide := _wide_encoding(head):
        return wide
    if given == MIXED or _is_utf8(stream):
        return MIXED
    if any(map(_is_binary, _blocks(stream))):
        raise unreadable(file, f"{_BINARY} throughout", _SAVE)
    sample = _foreign_words(stream)
    found = given or _guess(sample)
    if not found:
        raise unreadable(file, f"it is not UTF-8, and {sample[:20]!r} fits many an encoding", HINT)
    text = sample.decode("utf-8", MIXED) if found == MIXED else sample.decode(found, "replace")
    words = listed(list(dict.fromkeys(text.split()))[:3])
    account.note(
        "file", f"read as {found}; if that is wrong, use `--set encoding=NAME`", f"{file.name}: {words}"
    )
    return found


def _blocks(stream: IO[bytes]) -> Iterator[bytes]:
    stream.seek(0)
    return iter(partial(stream.read, MIB), b"")


def _is_utf8(stream: IO[bytes]) -> bool:
    try:
        return all(codecs.iterdecode(_blocks(stream), "utf-8"))
    except UnicodeDecodeError:
        return False


def _foreign_words(stream: IO[bytes]) -> bytes:
    """Return the first words that are not ASCII. Numbers and time stamps would drown them."""
    words = list[bytes]()
    size = 0
    for block in (one for one in _blocks(stream) if not one.isascii()):
        for word in (one for one in WORD.findall(block) if not one.isascii()):
            words.append(word)
            if (size := size + len(word)) > SAMPLE_BYTES:
                return b" ".join(words)
    return b" ".join(words)


def _guess(sample: bytes) -> str:
    words = sample.split(b" ")
    others = [one for one in words if "\ufffd" in one.decode(errors="replace")]
    western = b" ".join(others).decode("cp1252", "replace")
    letters = {one.lower() for one in western if not one.isascii() and one not in SYMBOLS}
    is_western = any(letters <= set(one) for one in ALPHABETS) and not re.search(r"[À-ÿ]{4}", western)
    is_western &= not letters or bool(re.search("[A-Za-z]", western))
    if len(others) < len(words) and (is_western or len(others) < len(words) / 4):
        return MIXED
    if is_western:
        return "cp1252"
    if len({one for one in sample if one > 127}) < EVIDENCE_MIN:
        return ""
    import chardet

    found = chardet.detect(sample, include_encodings=CANDIDATES)["encoding"]
    return codecs.lookup(found).name if found else ""
