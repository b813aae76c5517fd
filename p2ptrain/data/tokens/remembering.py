"""Enters the division of documents in the swarm's ledger, and divides changed ones as they were before.

For *units*, see `drawing.py`. The rules are those of `sources/dividing.py`, with one more: text from another
path, as in a later stage, may be held out if its shingles show that it is no copy.
"""

import re
import secrets
from bisect import bisect
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Any, NamedTuple

import msgspec
import numpy as np
from msgspec.structs import replace

from p2ptrain.data.loaders.files import walk
from p2ptrain.data.loaders.images import cache_key
from p2ptrain.data.personal.replacing import Replacer
from p2ptrain.data.personal.senders import Renaming
from p2ptrain.data.records.collection import Collection, Reader
from p2ptrain.data.records.kinds import END
from p2ptrain.data.sources import dividing
from p2ptrain.data.sources.ledger import NEW, Entries, Ledger, Passage
from p2ptrain.data.sources.splits import MIX, TEST, TRAIN, VALIDATION, are_among, key_of
from p2ptrain.data.tokens import held_out, shingles

COPIED_SHARE = 0.3
"""A new unit is not held out if this share of its shingles was trained on (guess)."""

EDGE_BYTES = 64
"""An edited passage that ends so near an end of its record reaches to that."""

DOUBT = "doubt"
"""This file is beside a division whose held-out text is not all new, and says why."""


class Earlier(NamedTuple):
    """The units of a changed text, and the split that each must have or `NEW`."""

    units: Any
    fixed: Any


def ledger_for(source: Path, reader: Reader) -> str:
    """Return `Reader.ledger` for some files. It is empty until the text changes, to share the cache."""
    ledger = Ledger.of_swarm("text")
    if ledger is None:
        return ""
    files = [(str(one), one.stat().st_size, one.stat().st_mtime_ns) for one in walk(source)]
    state = cache_key(files, reader.replacing) if reader.replacing else cache_key(files)
    if not reader.is_earlier:  # a later stage may draw otherwise from the same files
        state = cache_key(state, reader.files)
    with ledger.changing() as entries:
        if not entries.table:
            entries.origin = entries.latest = state
        return "" if entries.origin == state else entries.name


def as_before(collection: Collection, units: Any) -> Earlier | None:
    """Cut the units where held-out passages are. Return None for a first reading."""
    ledger = Ledger.of_swarm("text")
    if ledger is None or not collection.reader.ledger:
        return None
    entries = ledger.read()
    keys = collection.index()[:, 1]
    known = entries.splits_of(keys)
    _follow_rules(collection, entries, known)
    spans = _held_out_spans(collection, entries, known)
    is_same_text = collection.source in entries.sources or not entries.sources
    if entries.is_stale or (is_same_text and entries.lacks_trained(keys)):
        known[known == NEW] = TRAIN
    if spans:
        starts, stops, splits = np.array(spans).T
        units, cut = _cut(collection, units, starts, stops)
        known[cut] = TRAIN
    fixed = known[units[:, 3]]
    if spans:
        fixed[units[:, 0].searchsorted(stops)] = splits
    if (fixed == NEW).any():
        is_copy = shingles.shares_in(entries.shingles, collection.file, units[:, 0]) > COPIED_SHARE
        fixed[(fixed == NEW) & is_copy] = TRAIN
    return Earlier(units, fixed)


def _follow_rules(collection: Collection, entries: Entries, known: Any) -> None:
    """Replace in the held-out text what is replaced in the files now, so that it is found as it was.

    A document that this makes `known` again gets its split there.
    """
    rules, people = collection.reader.replacing, collection.contents.people
    replacer, new_names = Replacer(rules), people.pseudonyms(rules.secret)
    if rules.renames:  # an own word may have replaced a part of a name
        parts = {replacer.replaced(name): new for name, new in new_names.items()}
        new_names |= {part: new for part, new in parts.items() if not re.fullmatch(r"\[\w+]", part)}
    else:
        new_names = {new: name for name, new in new_names.items()}
    renaming, keys = Renaming(new_names, people.also_words), collection.index()[:, 1]
    is_there = are_among(np.array([one.record for one in entries.passages], np.int64), np.sort(keys))
    splits = {}
    for at in np.flatnonzero(~is_there).tolist():
        passage = entries.passages[at]
        text = passage.text.decode(errors="surrogateescape")
        passage = replace(
            passage, text=replacer.replaced(text, "", renaming).encode(errors="surrogateescape")
        )
        if passage.is_whole:
            passage = replace(passage, record=key_of(passage.text))
            splits[passage.record] = passage.split
        entries.passages[at] = passage
    for at in np.flatnonzero((known == NEW) & np.isin(keys, list(splits))).tolist():
        known[at] = splits[keys[at]]


def _held_out_spans(collection: Collection, entries: Entries, known: Any) -> list[held_out.Span]:
    """Find the held-out text that is no whole document any more, or never was one."""
    ends, keys, given = collection.index().T
    whole = set(keys[known > TRAIN].tolist())
    was_cut = np.isin(keys, [one.record for one in entries.passages if not one.is_whole])
    may_hold = ((known == NEW) | was_cut) & (given == TRAIN)
    lost = [one for one in entries.passages if one.record not in whole]
    spans = held_out.find(collection.file, lost, lambda at: bool(may_hold[ends.searchsorted(at, "right")]))
    if not may_hold.any():
        return spans
    edited = held_out.find_edited(collection.file, entries.passages, entries.shingles, ends)
    for span in (*_short_ends(collection, lost), *(_widened(one, ends) for one in edited)):
        at = bisect(spans, (span.start,))
        near = spans[max(0, at - 1) : at + 1]
        overlaps = any(one.start < span.stop and span.start < one.stop for one in near)
        if may_hold[ends.searchsorted(span.start, "right")] and not overlaps:
            spans.insert(at, span)
    return spans


def _bounds(ends: Any, record: int) -> tuple[int, int]:
    return int(ends[record - 1]) if record else 0, int(ends[record]) - len(END)


def _widened(span: held_out.Span, ends: Any) -> held_out.Span:
    first, last = _bounds(ends, ends.searchsorted(span.start, "right"))
    return held_out.Span(
        first if span.start - first < EDGE_BYTES else span.start,
        last if last - span.stop < EDGE_BYTES else span.stop,
        span.split,
    )


def _short_ends(collection: Collection, passages: list[Passage]) -> Iterator[held_out.Span]:
    """Find the passages that are too short for a search, where their document begins or ends with them."""
    ends, keys, _ = collection.index().T
    with collection.file.open("rb") as stream:
        for passage in (one for one in passages if not one.is_whole and len(one.text) < held_out.BYTES_MIN):
            for record in np.flatnonzero(keys == passage.record)[:1].tolist():
                first, last = _bounds(ends, record)
                for start in (first, max(first, last - len(passage.text))):
                    stream.seek(start)
                    if stream.read(len(passage.text)) == passage.text:
                        yield held_out.Span(start, start + len(passage.text), passage.split)
                        break


def _cut(collection: Collection, units: Any, starts: Any, stops: Any) -> tuple[Any, Any]:
    """Return the units with their records cut at those places instead, and the numbers of these records."""
    ends, _, given = collection.index().T
    cut = ends.searchsorted(starts, "right")
    at_edges = np.concatenate([[0], ends, ends - len(END)])
    edges = np.union1d(np.setdiff1d(np.concatenate([starts, stops]), at_edges), ends[cut])
    records = ends.searchsorted(edges)
    keys = edges * MIX.view(np.int64)  # its position serves as a piece's key
    pieces = np.column_stack([edges, keys, given[records], records])
    units = np.concatenate([units[~np.isin(units[:, 3], cut)], pieces])
    return units[units[:, 0].argsort()], cut


def write_reading(collection: Collection, stream: IO[bytes], units: Any, found: Any) -> None:
    """Store what a ledger must know of a division, since the records are about to be deleted."""
    ends, _, given, records = units.T
    keys = collection.index()[:, 1]
    firsts = np.flatnonzero(np.diff(records, prepend=-1))
    lowest, highest = np.minimum.reduceat(found, firsts), np.maximum.reduceat(found, firsts)
    is_whole = lowest == highest
    passages = []
    for at in np.flatnonzero(np.isin(found, (VALIDATION, TEST)) & (given == TRAIN)).tolist():
        start = stream.seek(int(ends[at - 1]) if at else 0)
        text = stream.read(int(ends[at]) - start).removesuffix(END)
        passages.append(Passage(text, int(found[at]), int(keys[records[at]]), bool(is_whole[records[at]])))
    of_records = np.where(is_whole, lowest, TRAIN).astype(np.int8)
    (collection.folder / "reading").write_bytes(msgspec.msgpack.encode((of_records.tobytes(), passages)))


def remember(collection: Collection) -> None:
    """Enter a division in the swarm's ledger, unless that has been done."""
    ledger = Ledger.of_swarm("text")
    if ledger is None or not collection.is_remembered:
        return
    with ledger.changing() as entries:
        if entries.table and entries.latest == str(collection.folder) and entries.sources:
            return
        reading = (collection.folder / "reading").read_bytes()
        stored, passages = msgspec.msgpack.decode(reading, type=tuple[bytes, list[Passage]])
        keys, found = collection.index()[:, 1], np.frombuffer(stored, np.int8)
        has_unknown = ((entries.splits_of(keys) == NEW) & (found == TRAIN)).any()
        entries.add(keys, found)
        texts = {one.text for one in passages}
        gone = [one for one in entries.passages if one.text not in texts]
        if has_unknown:
            gone = _forget(entries, gone, collection.source)
        entries.passages = [*(replace(one, source=collection.source) for one in passages), *gone]
        entries.shingles = shingles.sample_with(entries.shingles, collection.folder / "train")
        entries.sources = sorted({*entries.sources, collection.source})
        entries.latest = str(collection.folder)


def _forget(entries: Entries, gone: list[Passage], source: int) -> list[Passage]:
    """Forget the passages that have gone from a source, and return the others."""
    records = [one.record for one in gone if one.source in (0, source)]
    if records:
        entries.forget_held_out(np.array(records, np.int64))
        entries.origin, entries.name = "", secrets.token_hex(8)  # cached divisions still hold them out
    return [one for one in gone if one.source not in (0, source)]


def doubt(collection: Collection, cause: str) -> None:
    (collection.folder / DOUBT).write_bytes(cause.encode())


def caveats(collection: Collection) -> tuple[str, ...]:
    """Return what whoever reads a score of this division must know."""
    ledger = Ledger.of_swarm("text") if collection.is_remembered else None
    file = collection.folder / DOUBT
    cause = (ledger and ledger.read().lost) or (file.read_bytes().decode() if file.exists() else "")
    return tuple(dividing.doubts(cause))
