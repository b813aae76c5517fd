"""Writes the training, validation and test text, and serves each as windows of tokens.

`drawing.py` chooses the held-out text, `remembering.py` keeps it, and `sieve.py` takes its copies out.
"""

import shutil
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import IO, Any, NamedTuple

import msgspec
import numpy as np
import torch
from filelock import FileLock
from torch import Tensor

from p2ptrain.data.records.cache import BYTES_MIN
from p2ptrain.data.records.collection import DIVIDED, Collection
from p2ptrain.data.records.kinds import END
from p2ptrain.data.sources import splits
from p2ptrain.data.sources.dividing import drawn_splits, settled, tell_of_stand_ins
from p2ptrain.data.sources.ledger import CHANGED
from p2ptrain.data.sources.reading_report import ReadingReport
from p2ptrain.data.tokens import drawing, remembering, repeats
from p2ptrain.data.tokens.corpus import BLOCK_BYTES_MAX, BYTES_PER_TOKEN, BlockWindows, Corpus, TokenCache
from p2ptrain.data.tokens.encoder import TextEncoder
from p2ptrain.data.tokens.sieve import Sieve
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.limits import KIB, MIB
from p2ptrain.system import caches, full_disk, portable
from p2ptrain.trainer.activity import doing

HELD_IN_ALL_MAX = 2 * drawing.HELD_BYTES_MAX
"""So much of a held-out split is looked for in the training text. Only a stored swarm's can be longer."""

LEFT_MIN = 0.25
"""If under this share of the distinct training text differs from the held-out text, all of it stays."""

TRAINED_MAX = 0.1
"""A swarm that has trained on copies of so much of its held-out text gets a caveat."""

COPIED = "the training text has had copies of the held-out text"

CHUNK_BYTES = 4 * MIB
MARGIN_BYTES = 256
SEARCH_BYTES = 2 * KIB


class Text(Corpus):
    """One split's documents, in blocks of equal size."""

    @property
    def block_bytes(self) -> int:
        return self.size // len(self)

    def __len__(self) -> int:
        return -(-self.size // BLOCK_BYTES_MAX)

    def block(self, number: int) -> str:
        return self.framed(number)[1]

    def framed(self, number: int) -> tuple[str, str, str]:
        """Return the text just before a block, the block, and the text just after it."""
        with self.file.open("rb") as stream:
            start = self._start(stream, number)
            stop = self._start(stream, number + 1)
            stream.seek(max(0, start - MARGIN_BYTES))
            counts = min(start, MARGIN_BYTES), stop - start, MARGIN_BYTES
            before, block, after = (stream.read(count).decode(errors="ignore") for count in counts)
        return before, block, after

    def _start(self, stream: IO[bytes], number: int) -> int:
        at = number * self.size // len(self)
        stream.seek(at)
        return at + TextEncoder.safe_cut(stream.read(SEARCH_BYTES)) if 0 < number < len(self) else at


class Documents(NamedTuple):
    texts: dict[str, Text]
    account: ReadingReport


def divide(collection: Collection) -> Documents:
    """Move the held-out documents into files of their own, once. Raises ConfigError."""
    folder = collection.folder
    with FileLock(folder.parent / "lock"):
        if (report := caches.unseal(folder / DIVIDED)) is None:
            try:
                with full_disk.filling(folder):
                    report = _write_and_seal(collection)
            except full_disk.DiskFullError:
                shutil.rmtree(folder, ignore_errors=True)  # the records are of no use undivided
                raise
            if not collection.reader.keeps_records:
                with suppress(OSError):
                    collection.file.unlink()
    remembering.remember(collection)
    digest = collection.contents.digest
    texts = {one: Text(folder / one, (folder / one).stat().st_size, digest) for one in splits.SPLITS}
    return Documents(texts, msgspec.json.decode(report, type=ReadingReport))


def _write_and_seal(collection: Collection) -> bytes:
    """Write the splits, and return their encoded account."""
    folder = collection.folder
    for earlier in [*folder.glob("*.ends"), *folder.glob("*.tokens"), folder / remembering.DOUBT]:
        portable.discard(earlier)  # they are of a division that was damaged
    report = msgspec.json.encode(_write_splits(collection))
    written = (folder / name for name in (*splits.SPLITS, "reading", remembering.DOUBT))
    caches.seal(folder / DIVIDED, filter(Path.exists, written), report)
    return report


def _write_splits(collection: Collection) -> ReadingReport:
    report = ReadingReport()
    folder, size = collection.folder, collection.file.stat().st_size
    with collection.file.open("rb") as stream, doing("holding out text", size) as activity:
        is_copy = drawing.duplicates(collection)
        repeated = _repeats(collection, stream, is_copy)
        units = drawing.units(collection, stream, repeated.distinct_bytes)
        if earlier := remembering.as_before(collection, units):
            units = earlier.units
        ends, keys, given, _ = units.T
        found = true = drawing.draw(collection, units, is_copy, repeated.distinct_bytes, report)
        if earlier:
            is_drawn = found != splits.LEFT_OUT
            found, true = settled(found.astype(np.int64), earlier.fixed, drawn_splits(given), keys)
            doubtful = units[is_drawn & (found == splits.LEFT_OUT), 3]
            report.leave_out("passage", splits.DOUBTFUL, *collection.places(doubtful), count=len(doubtful))
        if (found != true).any():
            tell_of_stand_ins(found, true)
            remembering.doubt(collection, CHANGED)
        if len(set(np.unique(found)) - {splits.LEFT_OUT}) < len(splits.SPLITS):
            raise _too_alike()
        remembering.write_reading(collection, stream, units, true)

        def write(split: int, change: Callable[[bytes], bytes] = bytes) -> int:
            with (folder / splits.SPLITS[split]).open("wb") as out:
                for chunk in _chunks(stream, ends, found == split):
                    out.write(change(chunk))
                    activity.done += len(chunk)
                return out.tell()

        held = [Text(folder / splits.SPLITS[one], write(one), "") for one in (splits.VALIDATION, splits.TEST)]
        sample = "".join(block for one in held for block in one.spread(HELD_IN_ALL_MAX)).encode()
        before = int(np.diff(ends, prepend=0).sum(where=found == splits.TRAIN))
        sieve = Sieve(sample, repeated.phrases, size)
        least = LEFT_MIN * min(before, max(repeated.distinct_bytes, BYTES_MIN))
        train = folder / splits.SPLITS[splits.TRAIN]
        if collection.reader.is_earlier:  # taking the copies out now would not make its score true
            write(splits.TRAIN, sieve.counted)
            if sieve.cut_bytes > TRAINED_MAX * len(sample):
                remembering.doubt(collection, COPIED)
        elif _distinct(train, write(splits.TRAIN, sieve.sifted), before) < least:
            if given.any():
                raise _too_alike()
            write(splits.TRAIN)
            remembering.doubt(collection, COPIED)
        elif sieve.cut_bytes > drawing.HELD_SHARE * before:  # any text has a few sentences twice
            report.leave_out("byte", drawing.HAS_THE_SAME, count=sieve.cut_bytes)
    return report


def _repeats(collection: Collection, stream: IO[bytes], is_copy: Any) -> repeats.Repeats:
    """Measure them without the documents that are dropped anyway."""
    ends = collection.index()[:, 0]
    if not is_copy.any():
        return repeats.in_corpus(Corpus(collection.file, int(ends[-1]), collection.contents.digest))
    size = int(np.diff(ends, prepend=0).sum(where=~is_copy))
    every = -(-size // (repeats.CHUNKS_MAX * MIB)) or 1
    return repeats.in_sample(islice(_chunks(stream, ends, ~is_copy), 0, None, every), size)


def _distinct(file: Path, left: int, before: int) -> float:
    """Estimate how many distinct bytes the sieve has `left`.

    Of a form that is filled in again and again, it leaves the same few stubs, too short for `repeats.py`.
    """
    if not 0 < left < LEFT_MIN * before:
        return left
    with file.open("rb") as stream:
        sample = stream.read(CHUNK_BYTES)
    return left * sum(len(line) + 1 for line in set(sample.replace(END, b"\n").split(b"\n"))) / len(sample)


def _too_alike() -> ConfigError:
    return ConfigError("too little of the text differs from the held-out files", "use `--set splits=false`")


def _chunks(stream: IO[bytes], ends: Any, is_chosen: Any) -> Iterator[bytes]:
    """Yield the text of the chosen units, in chunks that end with a line if they can."""
    edges = np.append(0, ends)[np.flatnonzero(np.diff(is_chosen, prepend=False, append=False))]
    pieces, size = list[bytes](), 0
    for start, stop in map(np.ndarray.tolist, edges.reshape(-1, 2)):
        at = start
        while at < stop:
            if size >= CHUNK_BYTES:
                yield b"".join(pieces)
                pieces, size = [], 0
            end = min(stop, at + CHUNK_BYTES - size)
            if end < stop:
                stream.seek(end)
                ahead = stream.read(min(BLOCK_BYTES_MAX, stop - end))
                end += ahead.replace(END, b"\n").find(b"\n") + 1 or TextEncoder.safe_cut(ahead)
            pieces.append(stream.read(end - stream.seek(at)))
            size, at = size + end - at, end
        if not pieces[-1].endswith(END):
            pieces.append(END)  # what follows does not belong to it
    yield b"".join(pieces)


class TextTokens(TokenCache):
    """Its blocks together are the tokens of each document, as if that were tokenised at once."""

    def __init__(self, text: Text, encoder: TextEncoder, name: str) -> None:
        super().__init__(text, encoder.tokenizer, f"{text.file.name}-{name}")
        self._text = text
        self.encoder = encoder

    def _encode(self, numbers: range) -> list[list[int]]:
        return [self.encoder.encode(*self._text.framed(one)) or [self.encoder.end] for one in numbers]


class TextWindows(BlockWindows):
    """Windows from all of a text. Each begins as the model's texts do."""

    def __init__(self, tokens: TextTokens, split: str, context: int, examples_max: int) -> None:
        self.text = tokens.corpus
        self._tokens = tokens
        self._split = split
        self._length = context + 1
        self._blocks = len(tokens.corpus)
        fitting = tokens.corpus.size // (BYTES_PER_TOKEN * context)
        self._encoder = tokens.encoder
        self._count = min(max(fitting, 32 if split == "train" else 2), examples_max)

    def __getitem__(self, index: int) -> Tensor:
        window = super().__getitem__(index)
        return (
            torch.tensor(self._encoder.begun(window.tolist())[: len(window)])
            if self._encoder.begin
            else window
        )

    def _block(self, position: int) -> Any:
        return self._tokens.block(position % self._blocks)
