"""Makes one example of each conversation, chooses the context, and holds out whole examples.

Tokens are stored as int32, with the bits of an untrained one inverted.
"""

from array import array
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from itertools import accumulate, groupby
from pathlib import Path
from typing import IO, Any

import msgspec
import numpy as np
import torch
from filelock import FileLock
from torch import Tensor
from torch.utils.data import Dataset

from p2ptrain.data.records.collection import Collection
from p2ptrain.data.records.kinds import TYPED, BadRecordError, from_bytes
from p2ptrain.data.records.plain import as_document
from p2ptrain.data.sources import copies, dividing, splits
from p2ptrain.data.sources.ledger import NEW, Ledger
from p2ptrain.data.sources.reading_report import ReadingReport, detail
from p2ptrain.data.tokens import shingles, turns
from p2ptrain.data.tokens.corpus import BLOCK_BYTES_MAX
from p2ptrain.data.tokens.drawing import HAS_THE_SAME, HELD_SHARE, draw_lots, passages
from p2ptrain.data.tokens.template import ChatEncoder, Note
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.scorecard import LEARNT
from p2ptrain.system import caches
from p2ptrain.trainer.activity import doing

IGNORED = -100
"""The label of an untrained token, as in transformers."""

CONTEXT_MIN = 512
CONTEXT_USUAL = 2048
CONTEXT_MAX = 8192
"""Nothing is padded, so room to spare is free. Beyond the usual, the longest hundredth is cut."""

HELD_MAX = 256

SMALL_ANSWER_TOKENS = 25_000
"""A file with up to so many in all its answers can be learnt by heart: about 100 kB (guess)."""

LATE_EVERY = 8
"""One in so many examples of a small file is trained on only after the model has been tested on it."""

REHEARSED_SHARE = 0.25
REHEARSED_WEIGHT_MAX = 3.0
"""This share of the examples brings one of the base's own, which counts for at most so many of them."""

SHOWN_CHARS = 600
SHOWN_PARTS = 8

Example = dict[str, Tensor]
"""`input_ids` and `labels`, int64 of shape (tokens,), and `weight`: trained tokens over their mean.

It may bring one of the base's own chats along, whose keys begin with `REHEARSED`.
"""

REHEARSED = "rehearsed_"


def stored_tokens(encoder: ChatEncoder, stored: bytes, note: Note) -> Any:
    """Tokenise a stored record. Raises BadRecordError."""
    if isinstance(record := from_bytes(stored), str):
        return np.array(encoder.text.encode("", stored.decode(errors="ignore")), "<i4")
    ids, is_trained = encoder.encode(record, note)
    return np.where(is_trained, ids, ~ids).astype("<i4")


def example_of(stored: Any, answer_tokens: float) -> Example:
    tokens = torch.from_numpy(stored.astype(np.int64))
    labels = tokens.masked_fill(tokens < 0, IGNORED)
    labels[0] = IGNORED
    weight = (labels != IGNORED).sum() / answer_tokens
    return {"input_ids": torch.where(tokens < 0, ~tokens, tokens), "labels": labels, "weight": weight}


def choose_context(lengths: Any, limit: int) -> int:
    """Return the power of two that holds the examples. `limit` is the model's."""
    needed = max(CONTEXT_MIN, min(max(lengths), CONTEXT_USUAL), np.quantile(lengths, 0.99, method="lower"))
    return min(1 << (int(needed) - 1).bit_length(), CONTEXT_MAX, limit)


def show(example: Example | Tensor, tokenizer: Any) -> None:
    """Print an example with its special tokens, and mark what is trained."""
    if isinstance(example, Tensor):
        ids = labels = example
    else:
        ids = example["input_ids"]
        labels = example["labels"]
    detail(f"an example of {len(ids):,} tokens, as the model sees it:")
    parts = [(is_trained, len(list(run))) for is_trained, run in groupby((labels != IGNORED).tolist())]
    count = 0
    before = ""
    for is_trained, length in parts[:SHOWN_PARTS]:
        whole = tokenizer.decode(ids[: (count := count + length)].tolist(), skip_special_tokens=False)
        text = whole[len(before) :].replace("\n", "\\n").replace("\t", "\\t")
        before = whole
        half = SHOWN_CHARS // (6 if len(parts) == 1 else 2)
        text = text if len(text) < 2 * half else f"{text[:half]} [...] {text[-half:]}"
        detail(f"  {'trained' if is_trained else 'given':<9}{text}")
    if len(parts) > SHOWN_PARTS:
        detail(f"  and {len(parts) - SHOWN_PARTS} more parts")


class Examples:
    """A collection's examples. `name` identifies the encoder. A `context` of 0 is chosen, up to `limit`.

    With `memorises`, a small file is learnt whole, apart from splits that the user has named. Its trained
    examples then stand in for the held-out ones. `as_written` returns the collection with nothing replaced.

    Attributes:
        is_memorised: whether that is so.
        late: how many of the last training examples may serve as a test before they are trained on.

    Raises:
        ConfigError: too few are usable.
    """

    def __init__(
        self,
        collection: Collection,
        encoder: ChatEncoder,
        name: str,
        context: int,
        limit: int,
        *,
        memorises: bool = False,
        as_written: Callable[[], Collection] | None = None,
    ) -> None:
        self._file = collection.folder / f"{name}.examples"
        self._begin = encoder.text.begin
        self.account, index = _tokenised(collection, encoder, self._file)
        _, lengths, answers, records, _ = index.T
        self.context = context = context or choose_context([1, *lengths[answers > 0]], limit)
        longer = (
            f"`--set context={min(lengths.max(initial=0), limit)}` holds more"
            if context < limit
            else "the model's limit"
        )
        lost = records[answers >= context]
        cut = records[(answers > 0) & (answers < context) & (lengths > context)]
        reason = f"the answer begins after {context} tokens; {longer}"
        self.account.leave_out("record", reason, *collection.places(lost), count=len(lost))
        self.account.note(
            "record", f"cut at {context} tokens; {longer}", *collection.places(cut), count=len(cut)
        )
        index = index[answers < context]
        records = index[:, 3]
        share = min(HELD_SHARE, HELD_MAX / max(1, len(index)))
        given = collection.index()[records, 2]
        found, repeated = splits.assign(index[:, 4], given, share)
        leaked = records[found == splits.LEFT_OUT]
        self.caveats: tuple[str, ...] = ()
        self.late = 0
        self.is_memorised = memorises and self._is_small(index)
        own_turns = None
        if len(index) and not collection.reader.is_earlier:
            own_turns = turns.Turns(_turns(collection, self._file, records), index[:, 4], share)
            found = _by_lot(found, given, own_turns.lots(), share)
        ledger = Ledger.of_swarm("examples") if collection.is_remembered and len(index) else None
        if self.is_memorised:
            found = np.where(np.isin(found, dividing.drawn_splits(given)), splits.TRAIN, found)
            found = dividing.entered(index[:, 4], found, ledger)
        elif ledger:
            if as_written:
                _follow_rules(ledger, index, lambda: _index_of(as_written(), encoder, self._file.name))
            likeness = copies.likeness(lambda some: _fields(collection, records[some]))
            division = dividing.divide(dividing.Reading(index[:, 4], found, given, likeness), ledger)
            doubtful = records[(division.splits == splits.LEFT_OUT) & (found != splits.LEFT_OUT)]
            self.account.leave_out(
                "record", splits.DOUBTFUL, *collection.places(doubtful), count=len(doubtful)
            )
            found, self.caveats = division.splits, division.caveats
        if own_turns:
            found = self._without_copies(found, own_turns, collection, records)
        self.account.leave_out("record", splits.LEAKED, *collection.places(leaked), count=len(leaked))
        self.account.note(
            "record", splits.REPEATED, *collection.places(records[repeated]), count=len(repeated)
        )
        self.spans = {name: self._spans(index[found == at]) for at, name in enumerate(splits.SPLITS)}
        if self.is_memorised:
            self._let_trained_stand_in(index[found == splits.TRAIN])
        if not all(map(len, self.spans.values())):
            problem = f"{len(index)} records are usable, too few to train, validate and test"
            raise ConfigError(problem, "; ".join(self.account.lines()[:3]) or "add some")

    def _without_copies(
        self, found: Any, own_turns: turns.Turns, collection: Collection, records: Any
    ) -> Any:
        copied = own_turns.copies(found)
        self.account.leave_out("record", HAS_THE_SAME, *collection.places(records[copied]), count=len(copied))
        return np.where(np.isin(np.arange(len(found)), copied), splits.LEFT_OUT, found)

    def _is_small(self, index: Any) -> bool:
        if not len(splits.SPLITS) <= len(index) <= SMALL_ANSWER_TOKENS:
            return False
        counts = accumulate(int((self.tokens(span) >= 0).sum()) for span in self._spans(index))
        return all(count <= SMALL_ANSWER_TOKENS for count in counts)

    def _let_trained_stand_in(self, trained: Any) -> None:
        named = self.spans["test"] if len(self.spans["test"]) else self.spans["validation"]
        # By content, so that other examples can come and go meanwhile.
        is_late = (trained[:, 4] % LATE_EVERY == 0) & (len(named) == 0)
        is_late &= 2 * is_late.sum() <= len(trained)
        late = self._spans(trained[is_late])
        own = np.concatenate([self._spans(trained[~is_late]), late])
        self.late = len(late)
        self.spans = {"train": own, "validation": own, "test": named if len(named) else own}
        self.caveats = () if len(named) else (f"{LEARNT}; {dividing.ON_NEW_DATA}",)

    def _spans(self, index: Any) -> Any:
        """Return each example's start and length, and whether it goes on with a document."""
        spans = array("q")
        room = max(2, self.context - len(self._begin))
        for start, length, answer in index[:, :3].tolist():
            for at in [0] if answer else range(0, length - 1, room - 1):
                spans.extend((start + at, min(length - at, self.context if answer else room), bool(at)))
        return np.array(spans, np.int64).reshape(-1, 3)

    def tokens(self, span: Any) -> Any:
        start, length, goes_on = map(int, span)
        found = np.fromfile(self._file, "<i4", length, offset=4 * start)
        return np.concatenate([np.array(self._begin * goes_on, "<i4"), found])

    def some(self, split: str, count: int) -> Any:
        """Return at most `count` spans, from all over a split."""
        spans = self.spans[split]
        return spans[np.arange(count) * len(spans) // count] if count < len(spans) else spans


@dataclass(frozen=True, eq=False)
class ExampleSet(Dataset[Example]):
    """One split. For `late` and `is_memorised`, see `loader.Examples`.

    rehearsed: the stored tokens of the base's own chats, once the trainer has them.
    """

    examples: Examples
    spans: Any
    answer_tokens: float
    late: int = 0
    rehearsed: list[list[int]] = field(default_factory=list)

    @property
    def is_memorised(self) -> bool:
        return self.examples.is_memorised

    @property
    def caveats(self) -> tuple[str, ...]:
        return self.examples.caveats

    def __len__(self) -> int:
        return len(self.spans)

    def __getitem__(self, index: int) -> Example:
        example = self.plain(index)
        if not self.rehearsed or torch.rand(()) >= REHEARSED_SHARE:
            return example
        chat = self.rehearsed[int(torch.randint(len(self.rehearsed), ()))]
        other = example_of(np.array(chat), self.answer_tokens)
        other["weight"].clamp_(max=REHEARSED_WEIGHT_MAX)
        return example | {REHEARSED + name: one for name, one in other.items()}

    def plain(self, index: int) -> Example:
        return example_of(self.examples.tokens(self.spans[index]), self.answer_tokens)


def _by_lot(by_position: Any, given: Any, lots: Any, share: float) -> Any:
    """Draw the held-out examples by their content, unless that leaves a split empty."""
    found = np.where(by_position == splits.LEFT_OUT, splits.LEFT_OUT, given)
    draw_lots(found, lots, np.ones(len(found)), dividing.drawn_splits(given), share)
    return found if all(one in found for one in range(len(splits.SPLITS))) else by_position


def _turns(collection: Collection, file: Path, records: Any) -> Any:
    """Return the `pairs` for `Turns`, reading them once. `records` has that of each example."""
    mark = file.with_suffix(f".{splits.key_of(records.tobytes()):x}.turns")
    with FileLock(collection.folder.parent / "lock"):
        if (stored := caches.load(mark)) is None:
            pairs, edges = array("q"), np.append(0, collection.index()[:, 0]).tolist()
            with collection.file.open("rb") as stream:
                pieces = (
                    piece
                    for at in np.unique(records).tolist()
                    for piece in _pieces(stream, edges[at + 1] - stream.seek(edges[at]))
                )
                for example, piece in enumerate(pieces):
                    pairs.extend(one for key in turns.keys_of(from_bytes(piece)) for one in (example, key))
            caches.store(mark, stored := pairs.tobytes())
    return np.frombuffer(stored, np.int64).reshape(-1, 2)


def _follow_rules(ledger: Ledger, index: Any, index_as_written: Callable[[], Any]) -> None:
    """Keep the split of an example whose details are replaced now. A short one is then unlike itself."""
    with ledger.changing() as entries:
        gone = np.setdiff1d(entries.known["key"][entries.known["is_present"]], index[:, 4])
        if not len(gone) or entries.is_stale:
            return
        before = index_as_written()
        before = before[np.isin(before[:, 4], gone)]
        # A document has several examples, whose cuts may have moved.
        records, rows, counts = np.unique(index[:, 3], return_index=True, return_counts=True)
        _, old, new = np.intersect1d(before[:, 3], records[counts == 1], return_indices=True)
        keys = index[rows[counts == 1][new], 4]
        if (is_new := entries.splits_of(keys) == NEW).any():
            entries.add(keys[is_new], entries.splits_of(before[old, 4])[is_new])


def _index_of(collection: Collection, encoder: ChatEncoder, name: str) -> Any:
    return _tokenised(collection, encoder, collection.folder / name)[1]


def _fields(collection: Collection, records: Any) -> Any:
    """Return what `copies.likeness` compares of these records."""
    edges = np.append(0, collection.index()[:, 0]).tolist()
    fields = np.empty((len(records), copies.FIELDS), np.uint64)
    with collection.file.open("rb") as stream:
        for at, record in enumerate(records.tolist()):
            size = min(edges[record + 1] - stream.seek(edges[record]), BLOCK_BYTES_MAX)
            fields[at] = shingles.lowest(as_document(from_bytes(stream.read(size))).encode(), copies.FIELDS)
    return fields


def _tokenised(collection: Collection, encoder: ChatEncoder, file: Path) -> tuple[ReadingReport, Any]:
    """Fill `file`, once. Each row of the index has the start, length, first trained token, record and key."""
    mark = file.with_suffix(".index")
    with FileLock(collection.folder.parent / "lock"):
        if cached := caches.unseal(mark):
            report, stored = msgspec.msgpack.decode(cached, type=tuple[ReadingReport, bytes])
            return report, np.frombuffer(stored, np.int64).reshape(-1, 5)
        report = ReadingReport()
        index = array("q")
        start = 0
        sizes = np.diff(collection.index()[:, 0], prepend=0).tolist()
        with (
            collection.file.open("rb") as stream,
            file.open("wb") as out,
            doing("tokenising", len(sizes)) as activity,
        ):
            for record, (size, place) in enumerate(zip(sizes, collection.all_places(), strict=True)):
                activity.done = record
                try:
                    for piece in _pieces(stream, size):
                        tokens = stored_tokens(encoder, piece, partial(_note, report, place))
                        index.extend(
                            (
                                start,
                                len(tokens),
                                (tokens >= 0).argmax(),
                                record,
                                splits.key_of(tokens.tobytes()),
                            )
                        )
                        start += out.write(tokens.tobytes()) // 4
                except BadRecordError as error:
                    report.leave_out("record", str(error), place)
        caches.seal(mark, [file], msgspec.msgpack.encode((report, index.tobytes())))
    return report, np.array(index, np.int64).reshape(-1, 5)


def _note(report: ReadingReport, place: str, what: str) -> None:
    report.note("record", what, place)


def _pieces(stream: IO[bytes], size: int) -> Iterator[bytes]:
    is_typed = stream.read(1) == TYPED
    stream.seek(-1, 1)
    return passages(stream, size, size if is_typed else BLOCK_BYTES_MAX)
