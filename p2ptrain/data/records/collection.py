"""Reads the user's files once into the cache, as records with an index and an account."""

import hashlib
import html
import re
from array import array
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import cached_property, partial
from pathlib import Path
from typing import IO, Any

import msgspec
import numpy as np
from msgspec import Struct

from p2ptrain.data.loaders.files import walk
from p2ptrain.data.personal.replacing import SENDER, Replacer
from p2ptrain.data.personal.rules import Rules
from p2ptrain.data.personal.senders import People, Renaming
from p2ptrain.data.records import formats, messengers, record_files, selection, wrappings
from p2ptrain.data.records.cache import BYTES_MIN, PLAIN, cache_folder, encoded
from p2ptrain.data.records.kinds import (
    END,
    TYPED,
    BadRecordError,
    Completion,
    Conversation,
    Record,
    to_bytes,
    with_texts,
)
from p2ptrain.data.records.plain import as_document
from p2ptrain.data.sources import limits, packed, splits
from p2ptrain.data.sources.encoding import open_text, suffix_of
from p2ptrain.data.sources.reading_report import PLACES, ReadingReport, listed
from p2ptrain.data.sources.rows import CSV, WORKBOOKS, Dialect
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.limits import KIB, MIB
from p2ptrain.protocol.types import plural
from p2ptrain.system import caches
from p2ptrain.trainer.activity import doing

VERSION = 6
"""Rises whenever files would be read differently."""

READER = 5
"""The setting `reader` of a new swarm. One with a lower number keeps its files and its held-out text."""

DIVIDED = "divided"
"""The seal of the splits that `documents.py` makes of the records."""

WIKI_FIELDS = frozenset(("id", "revid", "url", "title", "text"))
"""Those of WikiExtractor's JSON, whose text is escaped as its XML is."""

ABOUT_DATA = re.compile(r"(readme|licen[cs]e|changelog|citation|notice)(\.\w+)?", re.I)
KINDS = {str: "document", Conversation: "conversation", Completion: "completion"}


@dataclass(frozen=True)
class Reader:
    """How to read; see the task's settings. Unless it `fine_tunes`, every record becomes a document.

    suffixes: if there are any, no other files of a folder are read, nor its archives and cards.
    has_records: whether a file may hold records. Otherwise each is one document.
    is_verbatim: the text is for a score, so it is not normalised and may be short.
    drops_duplicates: a document is used only once.
    earlier: the collections of the sources before this one, whose documents it does not repeat.
    keeps_records: documents also stay undivided, as they become examples if mixed with conversations.
    ledger: the name of the ledger by which the text is divided; empty for a first reading.
    replacing: which personal details are replaced.
    has_chats: a messenger's export is read as its chats.
    files: patterns, with commas between them. If there are any, no other files of a folder are read.
    is_earlier: files are chosen, read and divided as a swarm did whose `reader` is below `READER`.
    """

    field: str = ""
    fields: str = ""
    dialect: Dialect = Dialect()  # noqa: RUF009 - immutable
    splits: bool = True
    fine_tunes: bool = False
    subset: str = ""
    suffixes: tuple[str, ...] = ()
    has_records: bool = True
    is_verbatim: bool = False
    drops_duplicates: bool = False
    earlier: tuple[Path, ...] = ()
    keeps_records: bool = False
    ledger: str = ""
    replacing: Rules = Rules()  # noqa: RUF009 - immutable
    has_chats: bool = True
    files: str = ""
    is_earlier: bool = False

    @cached_property
    def format(self) -> formats.Format:
        return formats.Format(self.field, self.fields)

    @property
    def has_rows(self) -> bool:
        """Whether records with a sender and a text are a chat."""
        return not (self.is_earlier or self.format.names_fields)

    def record(self, raw: Any, place: str, report: ReadingReport) -> Record:
        """See `Format.record`. What it returns is shallow enough for any recursion."""
        with suppress(RecursionError):
            record = self.format.record(raw, place, report)
            if not isinstance(record, Conversation):
                return record
            if not limits.is_too_deep(record.messages, record.tools, record.options):
                return record
        raise BadRecordError(f"it is nested over {limits.NESTING_MAX} levels deep")

    def stored(self, record: Record) -> bytes:
        """Return a record without its `END`. Raises BadRecordError."""
        if isinstance(record, str) or not self.fine_tunes:
            return self._stored_text(as_document(record).replace("\r\n", "\n"))
        try:
            return to_bytes(record)
        except UnicodeError:
            raise BadRecordError("it has half of a Unicode character") from None

    def _stored_text(self, text: str) -> bytes:
        stored = text.encode(errors="replace") if self.is_verbatim else encoded(text)
        return stored.replace(END, b"").replace(TYPED, b"")


class Contents(Struct):
    """`kinds` counts the records that are used. `digest` does not depend on how they were saved.

    replaced: how many personal details each placeholder stands for. people: the senders of all chats.
    """

    account: ReadingReport = msgspec.field(default_factory=ReadingReport)
    kinds: dict[str, int] = {}
    files: int = 0
    digest: str = ""
    replaced: dict[str, int] = {}
    people: People = People()

    def count(self, kind: type) -> None:
        self.kinds[KINDS[kind]] = self.kinds.get(KINDS[kind], 0) + 1

    @property
    def form(self) -> str:
        """The form in which the trained model is asked."""
        return next((one for one in ("conversation", "completion") if one in self.kinds), "")

    def __str__(self) -> str:
        counted = ", ".join(
            f"{count:,} {kind}{'' if count == 1 else 's'}" for kind, count in self.kinds.items()
        )
        return f"read {counted} from {plural(self.files, 'file')}"


@dataclass(frozen=True)
class Collection:
    """`file` has the records, each followed by `END`. What is derived from them is kept in `folder` too.

    source: the key of its path, if its splits go into the swarm's ledger.
    """

    folder: Path
    contents: Contents
    reader: Reader = Reader()
    source: int = 0

    @property
    def is_remembered(self) -> bool:
        return bool(self.source)

    @property
    def file(self) -> Path:
        return self.folder / "records"

    def index(self) -> Any:
        """Return int64 of shape (records, 3): where each ends, its `key_of`, and the user's split."""
        return np.fromfile(self.folder / "index", np.int64).reshape(-1, 3)

    def lots(self, keys: Any, records: Any) -> Any:
        """Return the keys of some records or their parts, as they would be without a member's pseudonyms."""
        renamed, changes = np.fromfile(self.folder / "renamed", np.int64).reshape(-1, 2).T
        lots, is_renamed = keys.copy(), splits.are_among(records, renamed)
        lots[is_renamed] ^= changes[renamed.searchsorted(records[is_renamed])]
        return lots

    def earlier_keys(self) -> Any:
        """Return the keys of all records of the earlier sources."""
        keys = [Collection(one, Contents()).index()[:, 1].copy() for one in self.reader.earlier]
        return np.concatenate([np.zeros(0, np.int64), *keys])

    def all_places(self) -> Iterator[str]:
        with (self.folder / "places").open("rb") as stream:
            yield from (line.decode().rstrip() for line in stream)

    def places(self, records: Any) -> list[str]:
        """Say where the first of these records are in the user's files."""
        wanted = list(records[:PLACES])
        numbered = zip(range(max(wanted, default=-1) + 1), self.all_places(), strict=False)
        return [place for at, place in numbered if at in wanted]


def collect(source: Path, reader: Reader) -> Collection:
    """Read a file or folder, unless the cache has it unchanged. Raises ConfigError."""
    present = list(walk(source))
    known = selection.with_suffixes(source, present, reader.suffixes) if reader.suffixes else present
    with cache_folder(
        (str(source), reader, VERSION), known if reader.files else selection.watched(known)
    ) as folder:
        if (cached := caches.unseal(folder / "contents")) and _has_text(folder, reader):
            return Collection(folder, msgspec.json.decode(cached, type=Contents), reader)
        with (folder / "records").open("wb") as records, (folder / "places").open("wb") as places:
            writer = _Writer(source, reader, records, places)
            for file in sorted(set(present) - set(known)):
                writer.account.leave_out("file", "not a known kind of text", file.name)
            with packed.with_archives_open(known, writer.losses.add) as files:
                contents = writer.add_files(files)
            size = records.tell()
        if size < (1 if reader.is_verbatim else BYTES_MIN):
            raise ConfigError(
                f"{source} holds {size:,} bytes of text, but training needs at least {BYTES_MIN:,}",
                "; ".join(contents.account.lines()[:3])
                or f"use more text, as {listed(PLAIN + record_files.SUFFIXES, 20)}",
            )
        (folder / "index").write_bytes(writer.index)
        (folder / "renamed").write_bytes(writer.renamed)
        caches.seal(folder / "records.seal", [folder / "records"])
        caches.seal(
            folder / "contents",
            [folder / one for one in ("places", "index", "renamed")],
            msgspec.json.encode(contents),
        )
    return Collection(folder, contents, reader)


def _has_text(folder: Path, reader: Reader) -> bool:
    """Return whether the records are whole, or else the splits that have replaced them."""
    needs_records = reader.keeps_records or (folder / "records").exists()
    return caches.unseal(folder / ("records.seal" if needs_records else DIVIDED)) is not None


class _Writer:
    """`renamed` has the number of each record with pseudonyms, and the bits that they change in its key."""

    def __init__(self, source: Path, reader: Reader, records: IO[bytes], places: IO[bytes]) -> None:
        self._source = source
        self._reader = reader
        self._records = records
        self._places = places
        self._contents = Contents()
        self._replacer = Replacer(reader.replacing)
        self._chats: dict[People, Renaming] = {}
        self.index, self.renamed = array("q"), array("q")
        self.account = self._contents.account
        self.losses = selection.Losses(source, self.account)
        self._has_records = False

    def add_files(self, files: list[Path]) -> Contents:
        """Raises ConfigError."""
        reader, source = self._reader, self._source
        if reader.files:
            files = selection.matching(source, files, reader.files, self.account)
        is_chosen = reader.suffixes or reader.files
        carded = {} if is_chosen else selection.of_repository(source, files, reader.subset, self.account)
        if not (is_chosen or carded):
            files = selection.texts(files, self.losses, self.account, is_earlier=reader.is_earlier)
        given = carded or selection.by_name(source, files)
        has_names = splits.TRAIN in given.values()
        read: dict[Path, slice] = {}
        with doing("reading the text", selection.text_bytes(given)) as self._activity:
            # A README comes last, when it is known whether there is data for it to describe.
            for file in sorted(given, key=lambda one: bool(ABOUT_DATA.fullmatch(one.name))):
                before = len(self.index)
                is_about = bool(ABOUT_DATA.fullmatch(file.name))
                is_divided = (
                    is_about and has_names and (reader.is_earlier or None not in map(given.get, read))
                )
                with self._or_nothing_of(file):
                    self._add_file(file, is_beside_data=is_about and (self._has_records or is_divided))
                if len(self.index) > before:
                    read[file] = slice(before + 2, len(self.index), 3)
        if not (reader.is_earlier and read):
            self.losses.check(read)
        self._contents.files = len(read)
        named = [given[one] for one in read]
        if reader.splits and (carded or reader.is_earlier or (splits.TRAIN in named and None not in named)):
            for file, split in ((one, split) for one in read if (split := given[one])):
                self.index[read[file]] = array("q", (inner or split for inner in self.index[read[file]]))
                what = f"{splits.SPLITS[split]} data by its name; `--set splits=false` trains on it"
                self.account.note("file", what, self.losses.name(file))
        elif reader.splits:
            meant = [
                one.name for one in read if given[one] and one.name.lower().partition(".")[0] in splits.WORDS
            ]
            what = "trained on like the others; to hold it out, put those in a folder `train`"
            self.account.note("file", what, *meant, count=len(meant))
        self._contents.digest = hashlib.sha256(self.index).hexdigest()[:32]
        self._contents.people = people = People(
            *(frozenset().union(*one) for one in zip(*self._chats, strict=True))
        )
        self._contents.replaced = dict(self._replacer.counts)
        if self._reader.replacing.renames:
            self._contents.replaced[SENDER.placeholder] = len(people.names)
        return self._contents

    def _stored(self, record: Record, people: People | None = None) -> bytes:
        """`people` are those of the chat that a record is from."""
        rules = self._reader.replacing
        if people and people not in self._chats:
            self._chats[people] = Renaming(people.pseudonyms(rules.secret), people.also_words)
        if rules:
            renaming = self._chats[people] if people and rules.renames else None
            record = with_texts(record, partial(self._replacer.replaced, renaming=renaming))
        return self._reader.stored(record)

    @contextmanager
    def _or_nothing_of(self, file: Path) -> Iterator[None]:
        """If a file turns out to be unreadable, take back what it has added."""
        sizes = len(self.index), len(self.renamed), self._records.tell(), self._places.tell()
        before = dict(self._contents.kinds), self._replacer.counts.copy(), self._has_records
        self.account = ReadingReport()
        try:
            yield
        except ConfigError as error:
            del self.index[sizes[0] :], self.renamed[sizes[1] :]
            self._records.truncate(self._records.seek(sizes[2]))
            self._places.truncate(self._places.seek(sizes[3]))
            self._contents.kinds, self._replacer.counts, self._has_records = before
            self.losses.add(file, error)
        else:
            self._contents.account.extend(self.account)
        self.account = self._contents.account

    def _add_file(self, file: Path, *, is_beside_data: bool) -> None:
        reader, name, before = self._reader, self.losses.name(file), len(self.index)
        prefix, head = "" if file == self._source else f"{name} ", record_files.head_of(file)
        forms = () if reader.suffixes else wrappings.EARLIER_FORMS if reader.is_earlier else wrappings.FORMS
        unwrap = None if suffix_of(file) in CSV else wrappings.reader_of(file, head, forms)
        if not unwrap and reader.has_records and record_files.holds_records(file, head):
            self._add_records(file, prefix)
            self._has_records |= len(self.index) > before
        elif unwrap:
            for place, text in unwrap(file, reader.dialect.encoding_of(file), self.account):
                self._has_records |= self._add([self._stored(text)], str, f"{name} {place}")
        elif is_beside_data:
            self.account.leave_out("file", "it describes the data", name)
        else:
            self._add(self._plain_text(file), str, name)
        if len(self.index) == before and not self.account.entries:
            self.account.leave_out("file", "empty", name)

    def _add_records(self, file: Path, prefix: str) -> None:
        reader = self._reader
        count = unknown = 0
        problem = ""
        wanted = {
            *reader.format.wanted,
            *(messengers.ROW_TEXTS if reader.has_rows and suffix_of(file) in (*CSV, *WORKBOOKS) else ()),
        }
        records = record_files.read(file, wanted, reader.dialect, self.account, has_chats=reader.has_chats)
        for place, raw, split in messengers.in_rows(records, self.account) if reader.has_rows else records:
            count += 1
            try:
                record = reader.record(raw, prefix + place, self.account)
                if isinstance(raw, dict) and raw.keys() == WIKI_FIELDS and not reader.is_earlier:
                    record = with_texts(record, lambda text, _: html.unescape(text))
                stored = self._stored(record, raw.people if isinstance(raw, formats.Talk) else None)
                if not self._add(
                    [stored], type(record), prefix + place, (reader.splits and split) or splits.TRAIN
                ):
                    raise BadRecordError("empty")
                if isinstance(raw, formats.Talk) and reader.replacing.renames:
                    self.renamed.extend(
                        (len(self.index) // 3 - 1, self.index[-2] ^ splits.key_of(reader.stored(record)))
                    )
            except BadRecordError as error:
                self.account.leave_out("record", str(error), prefix + place)
                if isinstance(error, formats.UnknownFormatError):
                    unknown, problem = unknown + 1, problem or f"{file} {place} has {error}"
        if unknown > count / 2 and (unknown == count or not reader.is_earlier):
            raise ConfigError(problem, formats.HINT)

    def _plain_text(self, file: Path) -> Iterator[bytes]:
        return map(self._reader._stored_text, self._replacer.replaced_pieces(self._pieces(file)))

    def _pieces(self, file: Path) -> Iterator[str]:
        with open_text(file, self._reader.dialect.encoding_of(file), self.account) as stream:
            blanks = ""  # trailing newlines depend on the editor, so drop them
            for piece in iter(partial(stream.read, MIB), ""):
                piece = blanks + piece + stream.readline(KIB)
                text = piece.rstrip("\n")
                yield text
                blanks = piece[len(text) :][:KIB]

    def _add(self, pieces: Iterable[bytes], kind: type, place: str, split: int = splits.TRAIN) -> bool:
        digest = hashlib.blake2b(digest_size=8)
        size = 0
        for piece in pieces:
            digest.update(piece)
            size += self._records.write(piece)
            self._activity.done += len(piece)
        if size:
            end = (self.index[-3] if self.index else 0) + size + self._records.write(END)
            self.index.extend((end, int.from_bytes(digest.digest(), signed=True), split))
            self._places.write(place.replace("\n", " ").encode(errors="replace") + b"\n")
            self._contents.count(kind)
        return bool(size)
