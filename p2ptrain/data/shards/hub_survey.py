"""What a founder reads of a text on the hub: a sample for the tokeniser, and the held-out data."""

import hashlib
from collections.abc import Sequence
from functools import lru_cache, partial
from math import ceil
from pathlib import Path

from msgspec.structs import replace

from p2ptrain.data.loaders import files
from p2ptrain.data.records.collection import Reader
from p2ptrain.data.records.hub_text import LINES, PARQUET, PLAIN, HubRecords
from p2ptrain.data.shards import holding
from p2ptrain.data.shards.text import END, Survey
from p2ptrain.data.sources import hub_files, layout
from p2ptrain.data.sources.reading_report import detail
from p2ptrain.data.storage import supply
from p2ptrain.data.storage.hub import read_range, subset_of
from p2ptrain.data.storage.index import SHARDS_MAX, SOURCES_MAX, Blob, HubFile, HubSet
from p2ptrain.data.tokens import repeats
from p2ptrain.data.tokens.corpus import Corpus
from p2ptrain.protocol.errors import ConfigError, ManifestError
from p2ptrain.protocol.limits import MIB
from p2ptrain.system import durable, full_disk
from p2ptrain.trainer import swarm_files

HUB_SHARD_BYTES = 10**6
"""The smallest part of a hub file to fetch: seconds of work for a fast card, at two requests each."""

HUB_SHARDS_MIN = 16
"""A data set with fewer parts is downloaded by the founder and cut like its own files."""

OPENING_BYTES = 16 * 10**6
OPENING_MIN = 2
"""The founder reads this much of a hub data set, and this many shards, to train the tokeniser."""

_PLACES = 8
_PLACES_BYTES = 400 * 10**6
"""Data sets are often sorted by source, so it reads in this many places, if that takes at most this much."""


def sample_or_download(address: str, reader: Reader, number: int = 0) -> Survey | Path:
    """Sample a data set, or download one that is not read in parts. Raises ConfigError or ManifestError.

    For `number`, see `HubSet`.
    """
    return _sample_or_download(address, reader, number, swarm_files.current().folder)


@lru_cache(maxsize=SOURCES_MAX)
def _sample_or_download(address: str, reader: Reader, number: int, _store: Path) -> Survey | Path:
    splits = hub_files.data_files(address, layout.TEXT_KINDS, reader.subset)
    if not (reader.subset or subset_of(address)):
        hub_files.check_one_set(address, splits["train"])
    if not reader.splits:
        splits = {"train": [one for some in splits.values() for one in some], "validation": [], "test": []}
    return _sample(address, splits, reader, number) or hub_files.download_splits(address, splits)


def _sample(address: str, splits: dict[str, list[HubFile]], reader: Reader, number: int) -> Survey | None:
    chosen = [one for some in splits.values() for one in some]
    if not all(one.path.lower().endswith((*PARQUET, *LINES, *PLAIN)) for one in chosen):
        return None
    try:
        return _Sampler(address, splits, reader, number).survey()
    except ManifestError:
        is_too_large = sum(one.size_bytes for one in chosen) > hub_files.DOWNLOAD_BYTES_MAX
        if is_too_large or hub_files.suffix_of(chosen[0]) in PARQUET:
            raise
        return None  # other files may be one JSON array, or in another encoding


class _Sampler:
    """Reads the founder's sample from the hub, and notes the hash of every range."""

    def __init__(self, address: str, splits: dict[str, list[HubFile]], reader: Reader, number: int) -> None:
        self._listed = replace(hub_files.listing(address).hub, number=number)
        self._splits = splits
        self._reader = reader
        self._pinned: dict[str, Blob] = {}

    def survey(self) -> Survey | None:
        """Return None if it has too few parts."""
        hub = self._cut(self._splits["train"], self._pinned)
        count = sum(one.shards for one in hub.files)
        stored_bytes = sum(one.size_bytes for one in hub.files)
        if count < HUB_SHARDS_MIN:
            return None
        detail(f"reading a sample of {hub.repository} from Hugging Face")
        columns, share = self._text_of(hub, self._pinned).used_columns(0)
        hub = replace(hub, columns=columns)
        wanted = min(max(OPENING_MIN, round(OPENING_BYTES * count / stored_bytes / share)), count - 1)
        opening = _spread(hub, wanted)
        sampled = self._text_of(hub, self._pinned)
        texts = list(map(sampled.text, opening))
        sizes = [one.size_bytes / one.shards for one in hub.files for _ in range(one.shards)]
        text_bytes = round(stored_bytes * sum(map(len, texts)) / sum(sizes[one] for one in opening))
        contents = sampled.contents
        if records := sum(contents.kinds.values()):
            detail(f"the sample has {records:,} records")
            contents.account.show()
        records = records * text_bytes // sum(map(len, texts))
        own = [self._cut(self._splits[name], {}) for name in ("validation", "test") if self._splits[name]]
        own = [replace(one, columns=columns) for one in own]
        held = self._draw_from(own) if own else holding.draw(texts)
        drawn = {one for text in held for one in text.split(END)}
        distinct = text_bytes if self._reader.fine_tunes and contents.form else _distinct(texts, text_bytes)
        copies, turns = holding.sieve(held), holding.held_turns(held)
        texts = [holding.without(text, drawn, copies, turns) for text in texts]
        withheld = tuple(shard for shard, text in zip(opening, texts, strict=True) if not text)
        opening = tuple(one for one in opening if one not in withheld)
        hub = replace(hub, withheld=withheld, opening=opening, pinned=self._pinned)
        return Survey(as_corpus(texts), distinct, hub, held, contents.form, records, hub_bytes=text_bytes)

    def _draw_from(self, own: list[HubSet]) -> tuple[bytes, ...]:
        """Use the data set's own validation and test files, or one of the two for both."""
        drawn = [holding.draw(list(map(self._text_of(one, {}).text, _spread(one, 1))), 0.5) for one in own]
        return drawn[0][0], drawn[-1][1]

    def _cut(self, found: Sequence[HubFile], pinned: dict[str, Blob]) -> HubSet:
        """Give the files as many shards as their size allows, judging row groups by the first file's."""
        hub = replace(self._listed, files=tuple(found))
        group_bytes = self._text_of(hub, pinned).group_bytes(0)
        shard_bytes = group_bytes * ceil(HUB_SHARD_BYTES / group_bytes) if group_bytes else HUB_SHARD_BYTES
        counts = [max(1, round(one.size_bytes / shard_bytes)) for one in found]
        if sum(counts) > SHARDS_MAX:
            raise ConfigError(
                f"{hub.repository} has over {SHARDS_MAX:,} parts", "add a folder to its address"
            )
        return replace(hub, files=tuple(replace(one, shards=n) for one, n in zip(found, counts, strict=True)))

    def _text_of(self, hub: HubSet, pinned: dict[str, Blob]) -> HubRecords:
        @lru_cache(maxsize=2)  # a footer is needed again for each shard
        def read(reference: str) -> bytes:
            content = hub_files.patiently(partial(read_range, hub, hub.range_of(reference)))
            pinned[reference] = Blob.of(swarm_files.reference_of([content]))
            if pinned is self._pinned:  # the other files are not in the index, and are numbered otherwise
                supply.cache().add(reference, content)
            return content

        return HubRecords(hub, read, self._reader)


def _distinct(texts: list[bytes], text_bytes: int) -> int:
    """Estimate from some shards how much text a data set has without its repeats."""
    each = repeats.CHUNKS_MAX * MIB // len(texts)
    return repeats.in_sample((one[:each] for one in texts), text_bytes).distinct_bytes


def _spread(hub: HubSet, least: int) -> tuple[int, ...]:
    """Return shards from all over a data set."""
    count = sum(one.shards for one in hub.files)
    affordable = _PLACES_BYTES * count // sum(one.size_bytes for one in hub.files)
    wanted = min(count, max(least, min(_PLACES, affordable)))
    return tuple((2 * at + 1) * count // (2 * wanted) for at in range(wanted))


def as_corpus(texts: list[bytes]) -> Corpus:
    text = b"".join(one.removesuffix(END) + END for one in texts)
    digest = hashlib.sha256(text).hexdigest()[:32]
    file = files.cache() / "text" / f"sample-{digest}"
    with full_disk.filling(file.parent, cleans=True):
        file.parent.mkdir(parents=True, exist_ok=True)
        if not file.exists() or file.read_bytes() != text:
            durable.write(file, text)
    return Corpus(file, len(text), digest)
