"""Hashes of short stretches of text, which outlast changes of case, spacing and punctuation, and small edits.

A *shingle* is 24 letters or digits in a row. Its first eight decide whether it is in a sample, so that every
copy of a text gives the same sample. See Broder, "On the resemblance and containment of documents" (1997).
"""

from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from p2ptrain.data.sources.splits import MIX, are_among
from p2ptrain.protocol.limits import MIB

WORD, LETTERS = 8, 24

LIMIT = 1 << 61
"""An eighth of all shingles have a hash below this."""

SAMPLE_MAX = 1 << 16
SAMPLED_CHUNKS_MAX, CHUNK_BYTES = 32, MIB
"""The sample of a text has its lowest hashes. That of a long one is from so many chunks."""

_FOLDED = np.array([ord(chr(at).lower()) * chr(at).isalnum() for at in range(128)] + [*range(128, 256)], "u1")
_HALF = np.uint64(32)


class Shingles(NamedTuple):
    """Hashes as uint64, and the bytes at which each shingle starts and stops."""

    hashes: Any
    starts: Any
    stops: Any


def of(text: bytes, limit: int = LIMIT) -> Shingles:
    """Return the shingles whose hash is at most `limit`."""
    folded = _FOLDED[np.frombuffer(text, np.uint8)]
    places = np.flatnonzero(folded)
    letters = folded[places].tobytes() + bytes(WORD)
    words: Any = np.ndarray(len(places), "<u8", letters, strides=(1,))
    heads = words[: max(0, len(words) - LETTERS + 1)] * MIX
    chosen = np.flatnonzero(heads <= np.uint64(limit | 0xFFFF_FFFF))
    whole = heads[chosen]
    for offset in range(WORD, LETTERS, WORD):
        whole = ((whole ^ (whole >> _HALF)) + words[chosen + offset]) * MIX
    hashes = (heads[chosen] >> _HALF << _HALF) | (whole >> _HALF)
    is_low = hashes <= np.uint64(limit)
    return Shingles(hashes[is_low], places[chosen[is_low]], places[chosen[is_low] + LETTERS - 1] + 1)


def in_file(file: Path, limit: int = LIMIT, chunks_max: int = 0) -> Iterator[Shingles]:
    """Yield those of each chunk, or of at most `chunks_max` from all over the file."""
    starts = range(0, file.stat().st_size, CHUNK_BYTES)
    with file.open("rb") as stream:
        for start in starts[:: -(-len(starts) // chunks_max) or 1] if chunks_max else starts:
            stream.seek(start)
            found = of(stream.read(CHUNK_BYTES), limit)
            yield Shingles(found.hashes, found.starts + start, found.stops + start)


def sample_with(sample: bytes, file: Path) -> bytes:
    """Add a file's shingles to a stored sample."""
    hashes = np.frombuffer(sample, "<u8")
    for found in in_file(file, limit_of(hashes), SAMPLED_CHUNKS_MAX):
        hashes = np.union1d(hashes, found.hashes[found.hashes <= np.uint64(limit_of(hashes))])[:SAMPLE_MAX]
    return hashes.astype("<u8").tobytes()


def limit_of(sample: Any) -> int:
    """Return the highest hash of which a sample can tell."""
    return int(sample[-1]) if len(sample) >= SAMPLE_MAX else LIMIT


def shares_in(sample: bytes, file: Path, ends: Any) -> Any:
    """Return the share of each piece of a file that is in a sample. A short one gets about the file's."""
    known = np.frombuffer(sample, "<u8")
    hits, counts = np.zeros(len(ends)), np.zeros(len(ends))
    for found in in_file(file, limit_of(known)) if len(known) else ():
        pieces = ends.searchsorted(found.starts, "right")
        np.add.at(hits, pieces[are_among(found.hashes, known)], 1)
        np.add.at(counts, pieces, 1)
    return (hits + hits.sum() / max(1, counts.sum())) / (counts + 1)


def lowest(text: bytes, count: int) -> Any:
    """Return the lowest of a text's words of eight letters in `count` orders. Similar texts share many."""
    folded = _FOLDED[np.frombuffer(text, np.uint8)]
    letters = folded[folded > 0].tobytes().ljust(WORD, b"\0")
    words: Any = np.ndarray(len(letters) - WORD + 1, "<u8", letters, strides=(1,)) * MIX
    words ^= words >> _HALF
    return np.array([(words * np.uint64(pow(int(MIX), 1 + at, 1 << 64))).min() for at in range(count)])
