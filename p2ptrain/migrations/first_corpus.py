"""The text that the first reader made of the user's files, and the blocks of it that were held out.

That reader is the one of 0.2.0, and of `size=140k` up to 0.6.0.
"""

import codecs
import gzip
import hashlib
import io
import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import IO, Any

from p2ptrain.data.loaders import files
from p2ptrain.data.records.cache import LINES, PLAIN, RECORD_CHARS_MAX, encoded
from p2ptrain.data.sources.encoding import MIXED
from p2ptrain.data.sources.ledger import Passage
from p2ptrain.data.sources.splits import TEST, VALIDATION
from p2ptrain.data.tokens.corpus import END, Corpus
from p2ptrain.protocol.limits import KIB, MIB
from p2ptrain.trainer.libraries import require

SUFFIXES = (*PLAIN, *LINES, ".parquet")
"""Other files of a folder were not read."""

RECORD_SUFFIXES = (*LINES, ".json", ".parquet")

FIELDS = (
    ("text",),
    ("content",),
    ("messages",),
    ("prompt", "completion"),
    ("prompt", "response"),
    ("question", "answer"),
    ("instruction", "input", "output"),
    ("instruction", "output"),
    ("body",),
)

HELD_BLOCKS_MAX = 256

Chat = Callable[[list[dict[str, str]]], str | None]
"""Applies a model's chat template to a conversation, if it has one."""


def write(file: Path, source: Path, field: str, chat: Chat) -> Corpus:
    """Raises ConfigError or OSError."""
    digest = hashlib.sha256()
    with file.open("wb") as stream:
        for one in files.walk(source):
            for piece in _pieces(one, field, chat) if one == source or kind_of(one) in SUFFIXES else ():
                digest.update(raw := encoded(piece))
                stream.write(raw)
    return Corpus(file, file.stat().st_size, digest.hexdigest()[:32])


def held_out(corpus: Corpus) -> list[Passage]:
    count = min(len(corpus) // 20 * 2, HELD_BLOCKS_MAX)
    stride = len(corpus) // max(1, count)
    return [
        Passage(corpus.block((at + 1) * stride - 1).encode(), (VALIDATION, TEST)[at % 2])
        for at in range(count)
    ]


def kind_of(file: Path) -> str:
    return Path(file.name.lower().removesuffix(".gz")).suffix


def _pieces(file: Path, field: str, chat: Chat) -> Iterator[str]:
    if kind_of(file) in RECORD_SUFFIXES:
        with files.reading(file):
            for record in _rows(file) if kind_of(file) == ".parquet" else _lines(file):
                if text := _text_of(record, field, chat).replace(END, "").replace("\r\n", "\n"):
                    yield text + END
        return
    with _open_text(file) as stream:
        blanks = ""
        has_text = False
        for piece in iter(partial(stream.read, MIB), ""):
            piece = blanks + piece.replace(END, "")
            yield (text := piece.rstrip("\n"))
            blanks = piece[len(text) :][:KIB]
            has_text |= bool(text)
        yield END if has_text else ""


@contextmanager
def _open_text(file: Path) -> Iterator[IO[str]]:
    with files.reading(file), file.open("rb") as stored:
        stream: Any = gzip.GzipFile(fileobj=stored) if stored.peek(2).startswith(files.GZIP) else stored
        is_wide = stream.peek(2).startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
        with io.TextIOWrapper(stream, "utf-16" if is_wide else "utf-8-sig", MIXED) as text:
            yield text


def _lines(file: Path) -> Iterator[Any]:
    with _open_text(file) as stream:
        for line in iter(partial(stream.readline, RECORD_CHARS_MAX), ""):
            if line.strip() == "[":  # one array, written over many lines
                line += stream.read(RECORD_CHARS_MAX)
            found = json.loads(line.lstrip("\ufeff"), strict=False) if line.strip() else []
            yield from found if isinstance(found, list) else [found]


def _rows(file: Path) -> Iterator[Any]:
    with require("pyarrow.parquet").ParquetFile(file, buffer_size=MIB, pre_buffer=False) as table:
        for batch in table.iter_batches(256):
            yield from batch.to_pylist()


def _text_of(record: Any, field: str, chat: Chat) -> str:
    """That reader refused a record that has no text here, so such a one came later."""
    if not isinstance(record, dict):
        return record if isinstance(record, str) else ""
    values = {name.strip().lower(): one for name, one in record.items()}
    usual = [(field.lower(),)] if field else [*FIELDS, *([tuple(values)] if len(values) == 1 else [])]
    names = next((one for one in usual if values.keys() >= set(one)), ())
    parts = [values[name] for name in names if values[name] not in (None, "", [])]
    if all(isinstance(part, str | int | float) for part in parts):
        texts = list(map(str, parts))
        if len(texts) < 2:
            return "".join(texts)
        asked = {"role": "user", "content": "\n".join(texts[:-1])}
        return chat([asked, {"role": "assistant", "content": texts[-1]}]) or "\n".join(texts)
    try:
        turns = [{"role": str(one["role"]), "content": one["content"] + ""} for part in parts for one in part]
    except TypeError, KeyError:
        return ""
    return chat(turns) or "\n".join(f"{one['role']}: {one['content']}" for one in turns)
