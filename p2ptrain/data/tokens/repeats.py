"""Measures how much of a text is left if each of its lines, or each of its sentences, counts once."""

import zlib
from collections.abc import Iterable
from functools import lru_cache
from itertools import compress
from typing import NamedTuple

import numpy as np

from p2ptrain.data.records.cache import BYTES_MIN
from p2ptrain.data.records.kinds import END
from p2ptrain.data.tokens.corpus import Corpus
from p2ptrain.data.tokens.letters import folded
from p2ptrain.protocol.limits import MIB

LETTERS_MIN = 16
"""Shorter lines and sentences recur in any text, and are no repeats."""

PHRASE_LETTERS_MAX = 31
"""A line of up to so many letters has under eight words, as a rule."""

CHUNKS_MAX = 16
"""Of a longer text, so many MiB are read, and the rest is estimated."""

USUAL_SHARE = 0.9
"""A text of which more is left counts as it is."""


class Repeats(NamedTuple):
    """`phrases` are hashes of the short lines that recur, if all that recurs is too little to be a text.

    Such headings and formulas are part of the language, and no repeats.
    """

    distinct_bytes: int
    phrases: frozenset[int]


def lines_of(text: bytes) -> list[bytes]:
    """Return the letters of each line."""
    return folded(text.replace(END, b"\n"), b"\n").translate(None, b"\0").split(b"\n")


def _sentences_of(text: bytes) -> list[bytes]:
    """These outlast the wrapping of lines."""
    for sign in (END, b"!", b"?", "。".encode()):
        text = text.replace(sign, b".")
    return folded(text, b".").translate(None, b"\0").split(b".")


@lru_cache(maxsize=16)
def in_corpus(corpus: Corpus) -> Repeats:
    count = -(-corpus.size // MIB)
    with corpus.file.open("rb") as stream:
        starts = (stream.seek(MIB * at) for at in range(0, count, -(-count // CHUNKS_MAX) or 1))
        return in_sample((stream.read(MIB) for _ in starts), corpus.size)


def in_sample(chunks: Iterable[bytes], size: int) -> Repeats:
    """`size` is that of the text that the chunks are from."""
    lines, sentences, read = _Tally(), _Tally(), 0
    for chunk in chunks:
        lines.add(lines_of(chunk))
        sentences.add(_sentences_of(chunk))
        read += len(chunk)
    times = size / max(1, read)
    share, phrases = lines.distinct(times)
    share = min(share, sentences.distinct(times)[0])
    return Repeats(size if share > USUAL_SHARE else max(1, round(share * size)), phrases)


class _Tally:
    def __init__(self) -> None:
        self._pieces = [np.zeros(0, np.uint64)]  # each one's length, and then its hash
        self._letters = 0

    def add(self, pieces: list[bytes]) -> None:
        sizes = np.fromiter(map(len, pieces), np.uint64)
        hashes = np.fromiter(map(zlib.crc32, compress(pieces, (sizes >= LETTERS_MIN).tolist())), np.uint64)
        self._pieces.append(sizes[sizes >= LETTERS_MIN] << np.uint64(32) | hashes)
        self._letters += int(sizes.sum())

    def distinct(self, times: float) -> tuple[float, frozenset[int]]:
        """Return the distinct share of a text that is so many `times` longer, and the phrases."""
        pieces, counts = np.unique(np.concatenate(self._pieces), return_counts=True)
        sizes = (pieces >> np.uint64(32)).astype(np.int64)
        is_phrase = (counts > 1) & (sizes <= PHRASE_LETTERS_MAX)
        is_phrase &= sizes[counts > 1].sum() < BYTES_MIN
        is_repeated = (counts > 1) & ~is_phrase
        # The unread text is new as often as the sample has something only once (Good 1953).
        repeated = (sizes * (counts - 1 / times))[is_repeated].sum()
        phrases = frozenset(pieces[is_phrase].astype(np.uint32).tolist())
        return 1 - repeated / max(1, self._letters), phrases
