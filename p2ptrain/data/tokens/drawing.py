"""Chooses the held-out documents and passages by lot.

A *unit* is a document, or a passage of a long one. Its row has its end, its key, the user's split and the
number of its record. Its lot follows from its document alone, so friends who share that hold it out alike.
"""

from array import array
from collections.abc import Iterator
from typing import IO, Any

import numpy as np

from p2ptrain.data.records.collection import Collection
from p2ptrain.data.sources import splits
from p2ptrain.data.sources.dividing import drawn_splits
from p2ptrain.data.sources.reading_report import ReadingReport
from p2ptrain.data.sources.splits import LEFT_OUT, MIX, TEST, TRAIN, VALIDATION
from p2ptrain.data.tokens.corpus import BLOCK_BYTES_MAX, BLOCK_BYTES_MIN
from p2ptrain.data.tokens.encoder import TextEncoder
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.limits import KIB, MIB

HELD_SHARE = 0.05
HELD_BYTES_MAX = 2 * MIB
"""For validation, and again for testing."""

HAS_THE_SAME = "the held-out text has the same"

LUCK_MIN = 1 / 3
"""If the lots give a split under this part of its share, it also gets the nearest ones."""

WHOLE_BYTES_MAX, EARLIER_WHOLE_BYTES_MAX = 16 * KIB, 256 * KIB
"""A document is held out in passages if it is longer than this, or than all the validation text."""


def units(collection: Collection, stream: IO[bytes], distinct_bytes: int) -> Any:
    index, is_earlier = collection.index(), collection.reader.is_earlier
    lengths = np.diff(index[:, 0], prepend=0)
    size = int(index[-1, 0]) if is_earlier else max(distinct_bytes, 20 * BLOCK_BYTES_MIN)
    whole = min(HELD_SHARE * size, EARLIER_WHOLE_BYTES_MAX if is_earlier else WHOLE_BYTES_MAX)
    is_long = lengths > max(2 * _step(size, size if is_earlier else 0), whole)
    rows = array("q")
    for record in np.flatnonzero(is_long).tolist():
        (end, key, given), length = index[record].tolist(), int(lengths[record])
        at = stream.seek(end - length)
        if is_earlier:
            for passage in passages(stream, length, _step(size, size)):
                rows.extend((at := at + len(passage), splits.key_of(passage), given, record))
            continue
        step = _step(size, min(size, length))
        for stop in (*(_cut(stream, one, step) for one in range(at + step, end - step, step)), end):
            # Adding the golden ratio spreads a document's held-out passages evenly.
            rows.extend((stop, key := (key + int(MIX) + 2**63) % 2**64 - 2**63, given, record))
    numbered = np.column_stack([index, np.arange(len(index))])
    if not rows:
        return numbered
    both = np.concatenate([numbered[~is_long], np.array(rows, np.int64).reshape(-1, 4)])
    return both[both[:, 0].argsort()]


def _step(size: int, length: int) -> int:
    """Return the bytes of a passage, in a document of this `length` and a text of this `size`."""
    return min(max(length // 500, min(size // 20, 2000)), BLOCK_BYTES_MAX)


def _cut(stream: IO[bytes], at: int, step: int) -> int:
    """Return where a passage ends that should do so soon after `at`."""
    return stream.seek(at) + _end_in(stream.read(min(3 * step // 4, 2 * KIB)))


def _end_in(text: bytes) -> int:
    """Return the end of the first paragraph, or else of the first line or word."""
    ends = (at + len(mark) for mark in (b"\n\n", b"\n") if (at := text.find(mark)) >= 0)
    return next(ends, 0) or TextEncoder.safe_cut(text)


def passages(stream: IO[bytes], size: int, step: int) -> Iterator[bytes]:
    """Read `size` bytes in pieces of about `step`, which end with a paragraph if they can."""
    ahead = b""
    while size > 2 * step:
        ahead += stream.read(3 * step // 2 - len(ahead))
        cut = 3 * step // 4 + _end_in(ahead[3 * step // 4 :])
        yield ahead[:cut]
        ahead = ahead[cut:]
        size = size - cut
    yield ahead + stream.read(size - len(ahead))


def draw(collection: Collection, rows: Any, is_copy: Any, distinct_bytes: int, report: ReadingReport) -> Any:
    """Return each unit's split or `LEFT_OUT`. `is_copy` marks the `duplicates`."""
    ends, keys, given, records = rows.T
    is_kept = _without_duplicates(collection, records, is_copy, report)
    sizes = np.diff(ends, prepend=0) * is_kept
    share = min(HELD_SHARE, HELD_BYTES_MAX / sizes.sum())
    found = np.where(is_kept, given, LEFT_OUT).astype(np.int8)
    if not collection.reader.is_earlier:
        for split in (TEST, VALIDATION):
            found[(found < split) & splits.are_among(keys, np.sort(keys[found == split]))] = LEFT_OUT
        # Where lines repeat, a held-out one takes its copies along.
        share = min(share, 2 * HELD_SHARE * distinct_bytes / sizes.sum())
        draw_lots(found, collection.lots(keys, records), sizes, drawn_splits(given), share)
    if collection.reader.is_earlier or not all(one in found for one in (TRAIN, VALIDATION, TEST)):
        found[is_kept] = splits.assign(keys[is_kept], given[is_kept], share)[0]
    leaked = np.unique(records[is_kept & (found == LEFT_OUT) & (given == TRAIN)])
    report.leave_out("record", splits.LEAKED, *collection.places(leaked), count=len(leaked))
    return found


def draw_lots(found: Any, lots: Any, sizes: Any, drawn: list[int], share: float) -> None:
    """Move a `share` of the training data in `found` to each `drawn` split, and thin out the user's own."""
    for split, first in (VALIDATION, 0), (TEST, 1 << 63):
        some = np.flatnonzero(found == (TRAIN if split in drawn else split))
        if not len(some):
            continue
        ranks = (lots[some].view(np.uint64) - np.uint64(first)) / 2.0**64
        total = sizes[some].sum()
        limit = share if split in drawn else HELD_BYTES_MAX / total
        if sizes[some[ranks <= limit]].sum() < (wanted := LUCK_MIN * min(1, limit) * total):
            order = ranks.argsort()
            limit = ranks[order[sizes[some[order]].cumsum().searchsorted(wanted)]]
        # Of the user's own split, more could neither be scored nor be kept out of the training text.
        found[some] = np.where(ranks <= limit, split, TRAIN if split in drawn else LEFT_OUT)


def duplicates(collection: Collection) -> Any:
    """Mark the documents that are dropped as exact copies. Raises ConfigError if all are."""
    _, keys, given = collection.index().T
    if not collection.reader.drops_duplicates:
        return np.zeros(len(keys), np.bool_)
    is_copy = splits.duplicates(keys, given, collection.earlier_keys())
    if is_copy.all():
        raise ConfigError("an earlier --data has all the documents of a later one", "name each text once")
    return is_copy


def _without_duplicates(collection: Collection, records: Any, is_copy: Any, report: ReadingReport) -> Any:
    """Return which units stay, given the record of each."""
    is_kept = ~is_copy[records]
    if is_kept.sum() < len(splits.SPLITS):  # too few to divide without their copies
        return np.ones(len(records), np.bool_)
    copies = np.flatnonzero(is_copy)
    report.leave_out("document", splits.DUPLICATE, *collection.places(copies), count=len(copies))
    return is_kept
