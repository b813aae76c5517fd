"""Joins the user's files into one text, and holds out evenly spaced blocks of it."""

import hashlib
import json
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers

from p2ptrain import _cache
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.limits import KIB, MIB
from p2ptrain.tasks._data.personal.replacing import Replacer
from p2ptrain.tasks._data.personal.rules import Rules
from p2ptrain.tasks._data.records.cache import (
    BYTES_MIN,
    LINES,
    PLAIN,
    RECORD_CHARS_MAX,
    cache_folder,
    encoded,
)
from p2ptrain.tasks._data.records.plain import END_TOKEN
from p2ptrain.tasks._data.tokens.corpus import (
    BYTES_PER_TOKEN,
    END,
    EXAMPLES_MAX,
    SAMPLE_BYTES,
    BlockWindows,
    Corpus,
    TokenCache,
)
from p2ptrain.tasks.loaders import files
from p2ptrain.tasks.loaders.download import StderrProgress
from p2ptrain.tasks.loaders.files import open_text, walk
from p2ptrain.tasks.own_files import listed, notify
from p2ptrain.trainer.libraries import require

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
"""The usual field names for a record's text, or for its parts."""

HELD_BLOCKS_MAX = 256

REPLACED = "replaced"
"""The file beside a corpus that counts the replaced details."""

Chat = Callable[[list[dict[str, str]]], str]
"""Applies a model's chat template to a conversation."""


def read_corpus(
    source: Path,
    field: str = "",
    chat: Chat | None = None,
    chat_name: str = "",
    *,
    any_file: bool = False,
    replacing: Rules | None = None,
) -> Corpus:
    """Read a file or folder as the first reader does, reusing the cached one if nothing has changed.

    `field` overrides `FIELDS`. `chat_name` identifies the chat template in the cache key. With `any_file`, a
    folder's files are read whatever their suffix. `replacing` says which personal details are replaced.

    Raises:
        ConfigError: a file cannot be read, or there is too little text.
    """
    found = list(walk(source))
    texts = [one for one in found if any_file or one == source or _kind(one) in (*PLAIN, *LINES, ".parquet")]
    with cache_folder((str(source), field, chat_name, *filter(None, [replacing])), texts) as folder:
        file = folder / "text"
        digest = (_cache.unseal(folder / "seal") or b"").decode()
        if not digest:
            if others := sorted(set(found) - set(texts)):
                notify(f"skipped files that are not text: {listed(one.name for one in others)}")
            pieces = (piece for one in texts for piece in _pieces(one, field, chat))
            replacer = Replacer(replacing or Rules())
            digest = _write(file, replacer.replaced_pieces(pieces), sum(one.stat().st_size for one in texts))
            (folder / REPLACED).write_text(json.dumps(replacer.counts), encoding="ascii")
            _cache.seal(folder / "seal", [file, folder / REPLACED], digest.encode())
    size = file.stat().st_size
    if size < BYTES_MIN:
        raise ConfigError(
            f"{source} holds {size:,} bytes of text, but training needs at least {BYTES_MIN:,}",
            "use a longer text, or a folder of .txt, .md, .jsonl or .parquet files",
        )
    return Corpus(file, size, digest)


def _write(file: Path, pieces: Iterable[str], expected: int) -> str:
    digest, size = hashlib.sha256(), 0
    with file.open("wb") as stream, StderrProgress("reading the text", expected) as progress:
        for piece in pieces:
            digest.update(raw := encoded(piece))
            size += stream.write(raw)
            if expected > 50 * MIB:
                progress.at(min(size, expected))
    return digest.hexdigest()[:32]


def documents(records: Iterable[tuple[str, Any]], field: str, chat: Chat | None) -> Iterator[str]:
    """Yield the text of each record, given with its position, and `END`. Raises UnusableFileError."""
    for position, record in records:
        if text := _text_of(record, position, field, chat).replace(END, "").replace("\r\n", "\n"):
            yield text + END


def _kind(file: Path) -> str:
    return Path(file.name.lower().removesuffix(".gz")).suffix


def _pieces(file: Path, field: str, chat: Chat | None) -> Iterator[str]:
    if _kind(file) in (*LINES, ".json", ".parquet"):
        with files.reading(file):
            yield from documents(_rows(file) if _kind(file) == ".parquet" else _lines(file), field, chat)
        return
    with open_text(file) as stream:
        blanks, has_text = "", False  # trailing newlines depend on the editor, so drop them
        for piece in iter(partial(stream.read, MIB), ""):
            piece = blanks + piece.replace(END, "")
            yield (text := piece.rstrip("\n"))
            blanks, has_text = piece[len(text) :][:KIB], has_text or bool(text)
        yield END if has_text else ""


def _lines(file: Path) -> Iterator[tuple[str, Any]]:
    with open_text(file) as stream:
        for number, line in enumerate(iter(partial(stream.readline, RECORD_CHARS_MAX), ""), 1):
            if line.strip() == "[":  # one array, written over many lines
                line += stream.read(RECORD_CHARS_MAX)
            if len(line) >= RECORD_CHARS_MAX:
                raise files.UnusableFileError(
                    f"the record in line {number} is over 64 MB", "write one per line"
                )
            try:
                found = json.loads(line.lstrip("\ufeff"), strict=False) if line.strip() else []
            except (ValueError, RecursionError):
                raise files.UnusableFileError(
                    f"line {number} is not JSON", "write one object per line"
                ) from None
            yield from ((f"line {number}", one) for one in (found if isinstance(found, list) else [found]))


def _rows(file: Path) -> Iterator[tuple[str, Any]]:
    with require("pyarrow.parquet").ParquetFile(file, buffer_size=MIB, pre_buffer=False) as table:
        rows = (row for batch in table.iter_batches(256) for row in batch.to_pylist())
        yield from ((f"row {number}", row) for number, row in enumerate(rows, 1))


def _text_of(record: Any, position: str, field: str, chat: Chat | None) -> str:
    if isinstance(record, str):
        return record
    values = {name.strip().lower(): one for name, one in record.items()} if isinstance(record, dict) else {}
    usual = [*FIELDS, *([tuple(values)] if len(values) == 1 else [])]
    names = next((one for one in ([(field.lower(),)] if field else usual) if values.keys() >= set(one)), None)
    if names is None:
        raise files.UnusableFileError(
            f"{position} has no field `{field or 'text'}`; its fields: {listed(values) or 'none'}",
            "choose the text field with `--set field=NAME`",
        )
    parts = [values[name] for name in names if values[name] not in (None, "", [])]
    if all(isinstance(part, str | int | float) for part in parts):
        texts = list(map(str, parts))
        if chat is None or len(texts) < 2:
            return "\n".join(texts)
        return chat(
            [{"role": "user", "content": "\n".join(texts[:-1])}, {"role": "assistant", "content": texts[-1]}]
        )
    try:
        turns = [{"role": str(one["role"]), "content": one["content"] + ""} for part in parts for one in part]
    except (TypeError, KeyError):
        hint = "use a string, or messages with `role` and `content`"
        raise files.UnusableFileError(f"`{names[0]}` in {position} is not text", hint) from None
    return chat(turns) if chat else "\n".join(f"{one['role']}: {one['content']}" for one in turns)


def train_tokenizer(corpus: Corpus, size: int) -> Tokenizer:
    """Train a byte-level BPE tokeniser like GPT-2's, which can encode any member's text."""
    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    trainer = trainers.BpeTrainer(
        vocab_size=size,
        min_frequency=3,
        max_token_length=24,
        special_tokens=[END_TOKEN],
        initial_alphabet=pre_tokenizers.ByteLevel.alphabet(),
        show_progress=False,
    )
    numbers = range(0, len(corpus), 1 + corpus.size // SAMPLE_BYTES)
    tokenizer.train_from_iterator((one for at in numbers for one in corpus.block(at).split(END)), trainer)
    return tokenizer


def _held_count(corpus: Corpus) -> int:
    return min(len(corpus) // 20 * 2, HELD_BLOCKS_MAX)


def held_out_blocks(corpus: Corpus, split: str) -> range:
    """Return the numbers of the validation or the test blocks."""
    held = _held_count(corpus)
    stride = len(corpus) // held
    return range((1 + (split == "test")) * stride - 1, held * stride, 2 * stride)


def _example_count(size_bytes: int, split: str, context: int, examples_max: int) -> int:
    return min(max(size_bytes // (BYTES_PER_TOKEN * context), 32 if split == "train" else 2), examples_max)


class PartWindows(BlockWindows):
    """The examples of a split that has a text of its own."""

    def __init__(
        self, tokens: TokenCache, split: str, context: int, examples_max: int = EXAMPLES_MAX
    ) -> None:
        self._tokens, self._split, self._length = tokens, split, context + 1
        self._blocks = len(tokens.corpus)
        self._count = _example_count(tokens.corpus.size, split, context, examples_max)

    def _block(self, position: int) -> npt.NDArray[np.int64]:
        return self._tokens.block(position % self._blocks)


class TokenWindows(BlockWindows):
    """The examples of one split: int64 of shape (context + 1,). Held-out blocks are evenly spaced.

    A training window starts at a random offset within its stretch, drawn from torch's generator.
    """

    def __init__(
        self, tokens: TokenCache, split: str, context: int, examples_max: int = EXAMPLES_MAX
    ) -> None:
        corpus = tokens.corpus
        self._tokens, self._split, self._length = tokens, split, context + 1
        self._held = _held_count(corpus)
        self._stride = len(corpus) // self._held
        self._blocks = len(corpus) - self._held if split == "train" else self._held // 2
        self._count = _example_count(self._blocks * corpus.block_bytes, split, context, examples_max)

    def _block(self, position: int) -> npt.NDArray[np.int64]:
        position %= self._blocks
        if self._split == "train":
            return self._tokens.block(position + min(position // (self._stride - 1), self._held))
        return self._tokens.block(held_out_blocks(self._tokens.corpus, self._split)[position])
