"""Notes the encodings that releases up to 0.6.0 guessed for a swarm's files, where today's guess differs.

Another encoding would give other columns, categories and held-out text. 0.2.0 guessed nothing.
"""

import codecs
import re
from contextlib import suppress
from pathlib import Path

import chardet
import msgspec

from p2ptrain.data.loaders.files import walk
from p2ptrain.data.own_files import ENCODINGS_FILE
from p2ptrain.data.sources import encoding
from p2ptrain.data.sources.encoding import EVIDENCE_MIN, MIXED, SAMPLE_BYTES
from p2ptrain.data.sources.packed import open_bytes
from p2ptrain.migrations.run import Run
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.system import durable

CANDIDATES = (
    *(f"cp{page}" for page in (*range(1250, 1259), 850, 866, 874, 932, 949)),
    *("gb18030", "big5", "euc-jp", "koi8-r", "iso8859-2", "mac-roman"),
)
ALPHABETS = ("äöüßé", "àâçéèêëîïôùûœ", "áéíóúñü", "áàâãçéêíóôõú", "àèéìòù", "åæøäöé")
SYMBOLS = "€£¥¢‘’“”„«»–—…•°§©®™±²³µ½¼¾×·¿¡ºª´\xa0"


def keep(run: Run) -> None:
    """Raises OSError or ConfigError."""
    if run.task == "pictures" or (run.files / ENCODINGS_FILE).exists():
        return
    if run.settings.get("encoding") and run.reader > 1:
        return
    kept = {}
    for file in walk(run.source):
        with suppress(ConfigError):  # it is not text, and so was never read as that
            if before := _guessed_before(file, run):
                kept[encoding.name_key(file)] = before
    if kept and run.task == "table":  # a table to predict must have the same names of columns
        kept[""] = next(iter(kept.values()))
    if kept:
        durable.write(run.files / ENCODINGS_FILE, msgspec.json.encode(kept))


def _guessed_before(file: Path, run: Run) -> str:
    """Return "" if today's guess is the same."""
    with open_bytes(file) as stream:
        if encoding.unicode_of(file, stream):
            return ""
        today = encoding.guess(encoding.foreign_words(stream))
        words = list[bytes]()
        size = 0
        for word in encoding.foreign_words(stream):
            words.append(word)
            if (size := size + len(word)) > SAMPLE_BYTES:
                break
    before = MIXED if run.reader == 1 else _guess(words)
    return "" if before == today else before


def _guess(words: list[bytes]) -> str:
    others = [one for one in words if "\ufffd" in one.decode(errors="replace")]
    western = b" ".join(others).decode("cp1252", "replace")
    letters = {one.lower() for one in western if not one.isascii() and one not in SYMBOLS}
    is_western = any(letters <= set(one) for one in ALPHABETS) and not re.search(r"[À-ÿ]{4}", western)
    is_western &= not letters or bool(re.search("[A-Za-z]", western))
    if len(others) < len(words) and (is_western or len(others) < len(words) / 4):
        return MIXED
    if is_western:
        return "cp1252"
    sample = b" ".join(words)
    if len({one for one in sample if one > 127}) < EVIDENCE_MIN:
        return ""
    found = chardet.detect(sample, include_encodings=CANDIDATES)["encoding"]
    return codecs.lookup(found).name if found else ""
