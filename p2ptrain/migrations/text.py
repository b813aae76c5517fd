"""Enters in the ledger what an older swarm has held out of its text.

Reader 1 held out evenly spaced blocks of the joined files. Readers 1 and 2 knew files by their suffix.
Readers 1 to 3 kept repeated documents. Before 0.5.0, no personal details were replaced.
Before 0.7.0, a messenger's export was left out, or read as single messages.
"""

from dataclasses import dataclass, fields, replace
from difflib import SequenceMatcher
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import msgspec
import numpy as np

from p2ptrain.data import base_model, kept, own_files, reader
from p2ptrain.data.base_config import tokenizer_settings
from p2ptrain.data.config import Config
from p2ptrain.data.personal.rules import Rules
from p2ptrain.data.records import selection
from p2ptrain.data.records.collection import Reader, collect
from p2ptrain.data.records.kinds import END
from p2ptrain.data.sources import splits
from p2ptrain.data.sources.ledger import CHANGED, Entries, Ledger, Passage
from p2ptrain.data.tokens import held_out, shingles
from p2ptrain.data.tokens.corpus import Corpus
from p2ptrain.migrations import first_corpus
from p2ptrain.migrations.first_splits import begin, ledger_of
from p2ptrain.migrations.run import Run
from p2ptrain.models.pretrained import tokenizer_of
from p2ptrain.protocol.limits import MIB
from p2ptrain.system import durable
from p2ptrain.trainer import swarm_files

MATCHED_BYTES_MAX = 1000
"""Comparing two texts of a document takes quadratic time. A longer one is recognised by its shingles."""

NO_DOCUMENT = np.zeros(1, np.int64)
"""A ledger without a key would pass for one that has never been used."""


@dataclass(frozen=True, kw_only=True)
class _AsBefore(Config):
    """Reads as the releases without a ledger did."""

    @property
    def replacing(self) -> Rules:
        return Rules()

    @property
    def record_reader(self) -> Reader:
        return replace(super().record_reader, drops_duplicates=self.reader >= 4)


def enter(run: Run, cfg: Config) -> None:
    """Call this with the run's files and data in use. Raises OSError or P2PTrainError."""
    way = msgspec.structs.replace(_way_of(run), has_chats=False)
    durable.write(run.files / kept.FILE, msgspec.json.encode(way))
    ledger = ledger_of(run, "text")
    if run.reader == 1:
        _enter_blocks(run, cfg, ledger)
    else:
        _enter_records(run, cfg, ledger)


def _way_of(run: Run) -> kept.Kept:
    start = str(run.settings.get("start") or "")
    if run.reader == 1:
        has_records = run.source.is_dir() or first_corpus.kind_of(run.source) in first_corpus.RECORD_SUFFIXES
        return kept.Kept(start, first_corpus.SUFFIXES, has_records, has_splits=False, has_answers=False)
    has_answers = run.reader >= 4 or bool(run.settings.get("model")) or not start
    return kept.Kept(start, selection.KNOWN if run.reader == 2 else (), has_answers=has_answers)


def _enter_records(run: Run, cfg: Config, ledger: Ledger) -> None:
    is_known = not (run.files / swarm_files.UNKNOWN_LEDGER).exists()
    must_read = run.lacks_ledger and is_known
    if run.reader >= 4 and not must_read:
        return
    before = _AsBefore(**{one.name: getattr(cfg, one.name) for one in fields(cfg)})
    collection = collect(run.source, before.record_reader)
    if cfg.knows_answers and collection.contents.form:
        if must_read:
            reader.data(before, "validation")
        return
    _, keys, given = collection.index().T
    has_copies = run.reader < 4 and splits.duplicates(keys, given, keys[:0]).any()
    if run.has_same_data and has_copies:
        begin(ledger)
    if must_read or (run.has_same_data and has_copies):
        reader.survey(before)
    if has_copies and ledger.file.exists():
        with ledger.changing() as entries:
            entries.origin = ""  # or they would be divided anew, without their copies


def _enter_blocks(run: Run, cfg: Config, ledger: Ledger) -> None:
    with TemporaryDirectory(prefix=".migrating-", dir=run.files.parent) as place:
        write = partial(first_corpus.write, Path(place, "text"), run.source, str(cfg.field))
        if run.has_same_data:
            if write(lambda _: None).digest != cfg.digest:
                return
            begin(ledger)
            own_files.vouch_for(reader.digest(cfg))
        corpus = write(partial(_templated, cfg))
        blocks = ledger_of(run, "blocks")
        before = blocks.read() if blocks.file.exists() else Entries()
        passages = before.passages or first_corpus.held_out(corpus)
        spans = held_out.find(corpus.file, passages)
        keys, found, ends = _by_documents(run, cfg, corpus, spans)
        trained = shingles.sample_with(b"", _without(corpus, spans))
    begin(ledger)
    with ledger.changing() as entries:
        if not entries.table:
            entries.add(np.append(keys, NO_DOCUMENT), np.append(found, splits.TEST))
            pieces = [Passage(piece, one.split) for one in passages for piece in one.text.split(END)]
            entries.passages = [*ends, *(one for one in pieces if len(one.text) >= held_out.BYTES_MIN)]
            entries.origin = ""
            entries.shingles = trained
            entries.is_stale = True  # all else has been trained on
            is_unknown = (run.files / swarm_files.UNKNOWN_LEDGER).exists()
            entries.lost = before.lost or (CHANGED if is_unknown else "")


def _templated(cfg: Config, turns: list[dict[str, str]]) -> str | None:
    if not cfg.base or "chat_template" not in tokenizer_settings(folder := base_model.folder_of(cfg)):
        return None
    return str(tokenizer_of(folder).apply_chat_template(turns, tokenize=False))


def _by_documents(
    run: Run, cfg: Config, corpus: Corpus, spans: list[held_out.Span]
) -> tuple[Any, Any, list[Passage]]:
    """Return the keys and splits of the documents within held-out blocks, and the held-out ends of others.

    Their old text may be too short to be found, and conversations are written otherwise today.
    """
    old = np.memmap(corpus.file, np.uint8, "r")
    stops = np.concatenate([at + np.flatnonzero(old[at : at + MIB] == 0) for at in range(0, len(old), MIB)])
    starts = np.append(0, stops[:-1] + 1)
    found = np.full(len(stops), splits.TRAIN)
    reading = replace(cfg.record_reader, replacing=cfg.replacing, keeps_records=True)
    collection = collect(run.source, reading) if len(stops) > 1 else None
    if collection is None or len(collection.index()) != len(stops):
        return found[:0], found[:0], []
    new = np.memmap(collection.file, np.uint8, "r")
    edges, keys, _ = collection.index().T
    ends = []
    for span in spans:
        found[starts.searchsorted(span.start) : stops.searchsorted(span.stop, "right")] = span.split
        for at in {*stops.searchsorted([span.start, span.stop])} - {len(stops)}:
            is_short = stops[at] - starts[at] <= MATCHED_BYTES_MAX
            if is_short and found[at] == splits.TRAIN and np.count_nonzero(keys == keys[at]) == 1:
                then = old[starts[at] : stops[at]].tobytes()
                now = new[edges[at - 1] if at else 0 : edges[at] - len(END)].tobytes()
                start, stop = (_moved(one - starts[at], then, now) for one in span[:2])
                ends.append(Passage(now[start:stop], span.split, int(keys[at])))
    is_held = np.isin(keys, keys[found != splits.TRAIN])
    return keys[is_held], found[is_held], [one for one in ends if one.text.strip()]


def _moved(position: int, then: bytes, now: bytes) -> int:
    """Return where a position in a document's old text is in today's, at the start of a character."""
    if not 0 < position < len(then):
        return 0 if position <= 0 else len(now)
    matches = SequenceMatcher(None, then, now, autojunk=False).get_matching_blocks()
    match = next(one for one in matches if one.a + one.size > position)
    return len(now[: match.b + max(0, position - match.a)].decode(errors="ignore").encode())


def _without(corpus: Corpus, spans: list[held_out.Span]) -> Path:
    """Blank the spans in the corpus's file, and return that."""
    with corpus.file.open("r+b") as stream:
        for span in spans:
            stream.seek(span.start)
            stream.write(bytes(span.stop - span.start))
    return corpus.file
