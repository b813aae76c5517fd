"""Finds held-out passages again in a text that has changed.

A long document is cut into passages by its length, so all cuts move when it grows. The ledger therefore
keeps the held-out text itself, which is a few megabytes at most.
"""

from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from p2ptrain.data.sources.ledger import Passage
from p2ptrain.data.sources.splits import MIX, are_among
from p2ptrain.data.tokens import shingles
from p2ptrain.protocol.limits import MIB

WORD, WORDS = 8, 4
"""The search looks at every eighth byte, and compares a hash of the 32 bytes from there."""

BYTES_MIN = WORD * (WORDS + 1)
"""A shorter passage is only looked for at the ends of its document."""

CHUNK_BYTES = 4 * MIB
FILTER_BITS = 22

SHINGLES_MIN, SHINGLES_SHARE, SHINGLES_ENOUGH = 4, 0.5, 12
GAP_BYTES_MAX = 128
"""An edited passage is recognised by so many of its shingles, which follow each other with no longer gap."""

VERSIONS_MAX = 8


class Span(NamedTuple):
    start: int
    stop: int
    split: int


def find(
    file: Path, passages: Sequence[Passage], may_hold: Callable[[int], bool] = lambda _: True
) -> list[Span]:
    """Return one place for each passage that is still there, in order and without overlaps.

    `may_hold` says whether a passage may begin at a position. The file is read once.
    """
    wanted = [one for one in passages if len(one.text) >= BYTES_MIN]
    anchors: dict[int, list[tuple[int, int]]] = {}
    for number, passage in enumerate(wanted):
        for offset in range(WORD):
            anchor = int(_hashes(passage.text[offset : offset + WORD * WORDS])[0])
            anchors.setdefault(anchor, []).append((number, offset))
    spans: list[Span] = []
    is_found = [False] * len(wanted)
    with file.open("rb") as stream:
        for position, anchor in _hits(file, anchors):
            for number, offset in anchors[anchor]:
                start, passage = position - offset, wanted[number]
                if is_found[number] or start < (spans[-1].stop if spans else 0) or not may_hold(start):
                    continue
                stream.seek(start)
                if stream.read(len(passage.text)) == passage.text:
                    is_found[number] = True
                    spans.append(Span(start, start + len(passage.text), passage.split))
    return spans


def find_edited(file: Path, passages: Sequence[Passage], trained: bytes, ends: Any) -> list[Span]:
    """Return every place that has much of a passage, within one of the records that have these `ends`.

    Shingles that many passages have, or that are in the sample of the `trained` text, prove nothing.
    """
    of_each = [np.unique(shingles.of(one.text).hashes) for one in passages]
    if not sum(map(len, of_each)):
        return []
    sizes = np.array(list(map(len, of_each)))
    hashes, first, counts = np.unique(np.concatenate(of_each), return_index=True, return_counts=True)
    is_telling = (counts <= VERSIONS_MAX) & ~are_among(hashes, np.frombuffer(trained, "<u8"))
    hashes, owners = hashes[is_telling], np.repeat(np.arange(len(sizes)), sizes)[first[is_telling]]
    hits = [np.zeros((3, 0), np.int64)]
    for found in shingles.in_file(file):
        is_hit = are_among(found.hashes, hashes)
        numbers = hashes.searchsorted(found.hashes[is_hit])
        hits.append(np.stack([numbers, found.starts[is_hit], found.stops[is_hit]]))
    numbers, starts, stops = np.concatenate(hits, 1)
    records = ends.searchsorted(starts, "right")
    numbers, starts, stops, records = np.stack([numbers, starts, stops, records])[:, stops < ends[records]]
    is_apart = (np.diff(owners[numbers]) != 0) | (np.diff(records) != 0) | (np.diff(starts) > GAP_BYTES_MAX)
    spans = []
    for run in np.split(np.arange(len(numbers)), np.flatnonzero(is_apart) + 1) if len(numbers) else ():
        owner = owners[numbers[run[0]]]
        if len(set(numbers[run])) >= np.clip(SHINGLES_SHARE * sizes[owner], SHINGLES_MIN, SHINGLES_ENOUGH):
            spans.append(Span(int(starts[run[0]]), int(stops[run[-1]]), passages[owner].split))
    return spans


def _hashes(data: bytes) -> Any:
    """Return a hash of the `WORDS` words from each word on, as uint64."""
    words = np.frombuffer(data, "<u8", len(data) // WORD)
    count = max(0, len(words) - WORDS + 1)
    hashes = np.zeros(count, np.uint64)
    for at in range(WORDS):
        hashes += words[at : at + count]
        hashes *= MIX
        hashes ^= hashes >> np.uint64(29)
    return hashes


def _hits(file: Path, anchors: dict[int, Any]) -> Iterator[tuple[int, int]]:
    """Yield the position and the hash of each word at which an anchor begins."""
    mask = np.uint64((1 << FILTER_BITS) - 1)
    is_likely = np.zeros(1 << FILTER_BITS, np.bool_)
    is_likely[np.array(list(anchors), np.uint64) & mask] = True
    with file.open("rb") as stream:
        for start in range(0, file.stat().st_size if anchors else 0, CHUNK_BYTES):
            stream.seek(start)
            hashes = _hashes(stream.read(CHUNK_BYTES + WORD * (WORDS - 1)))
            places = np.flatnonzero(is_likely[hashes & mask])
            found = zip((start + WORD * places).tolist(), hashes[places].tolist(), strict=True)
            yield from ((position, one) for position, one in found if one in anchors)
