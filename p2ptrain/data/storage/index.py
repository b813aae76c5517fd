"""The list of a swarm's shards. The manifest holds its hash, so the founder's signature covers it.

A shard is a blob that the founder cut from its files, or a part of a file on the Hugging Face hub. A
*reference* names bytes to fetch: `blob:<id>:<bytes>`, or `hub:<file number>:<start>:<stop>`. Does not import
torch.
"""

import re
from contextlib import suppress
from typing import Annotated, NamedTuple

import msgspec
from msgspec import Meta, Struct

from p2ptrain.protocol.errors import ManifestError
from p2ptrain.protocol.limits import MIB
from p2ptrain.trainer import swarm_files

INDEX_BYTES_MAX = 32 * MIB

SHARD_BYTES_MAX = 512 * MIB
"""The limit on a shard, stored or unpacked. The hub's tools write row groups of up to 100 MB."""

SHARDS_MAX = 1 << 22
"""Enough for 4 TB. A member keeps 24 bytes for each in memory."""

EXAMPLES_MAX = 1 << 22
"""In one shard."""

SOURCES_MAX = 16

WEIGHTS = 100_000
"""The weights of a swarm's sources add up to about this."""

SET_FILES = 10**7
"""In a reference, each data set's file numbers begin at a multiple of this."""

REPOSITORY = r"[A-Za-z0-9][A-Za-z0-9_.-]{0,95}/[A-Za-z0-9][A-Za-z0-9_.-]{0,95}"

BRANCH = r"\w[\w.+-]{0,99}(?:/\w[\w.+-]{0,99}){0,5}"

Examples = Annotated[int, Meta(ge=0, le=EXAMPLES_MAX)]


class Blob(Struct, frozen=True, array_like=True):
    """Bytes that are known by their hash, and the number of examples in them."""

    digest: Annotated[bytes, Meta(min_length=32, max_length=32)]
    size_bytes: Annotated[int, Meta(ge=1, le=SHARD_BYTES_MAX)]
    examples: Examples = 0

    @classmethod
    def of(cls, reference: str, examples: int = 0) -> Blob:
        blob, size_bytes = swarm_files.parse(reference)
        return cls(bytes.fromhex(blob), size_bytes, examples)

    @property
    def reference(self) -> str:
        return f"blob:{self.digest.hex()}:{self.size_bytes}"


class HubFile(Struct, frozen=True, array_like=True):
    """A file on the hub, which is read as `shards` equal parts with `examples` examples each.

    etag: its SHA-256, or the git hash of a small file.
    """

    path: Annotated[str, Meta(min_length=1, max_length=1000)]
    size_bytes: Annotated[int, Meta(ge=0)]
    etag: Annotated[str, Meta(pattern=r"^([0-9a-f]{40}|[0-9a-f]{64})\Z")]
    shards: Annotated[int, Meta(ge=1, le=SHARDS_MAX)] = 1
    examples: Examples = 0

    def __post_init__(self) -> None:
        # An HTTP client resolves `..`, and so would leave the repository.
        if {"", ".", ".."} & set(self.path.split("/")) or "\\" in self.path or not self.path.isprintable():
            raise ValueError("a file's path leaves its repository")


class HubRange(NamedTuple):
    """Bytes of a file on the hub."""

    file: int
    start: int
    stop: int

    @property
    def reference(self) -> str:
        return f"hub:{self.file}:{self.start}:{self.stop}"


class HubSet(Struct, frozen=True):
    """A data set on the hub. It has no field for an address: members ask only the hub that they use anyway.

    withheld: shards that hold the validation and test data.
    opening: shards that the founder read.
    pinned: the hashes of their ranges, with which anyone can check what another member sends.
    number: its place among the swarm's sources.
    branch: where the files are looked for if the commit is gone. Their hashes are what pins them.
    columns: the only ones of its Parquet files that are fetched; empty for all.
    """

    repository: Annotated[str, Meta(pattern=rf"^{REPOSITORY}\Z")]
    revision: Annotated[str, Meta(pattern=r"^[0-9a-f]{40}\Z")]
    files: tuple[HubFile, ...]
    withheld: tuple[int, ...] = ()
    opening: tuple[int, ...] = ()
    pinned: dict[str, Blob] = {}
    number: Annotated[int, Meta(ge=0, lt=SOURCES_MAX)] = 0
    branch: Annotated[str, Meta(pattern=rf"^{BRANCH}\Z")] = "main"
    columns: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        shards = sum(one.shards for one in self.files)
        if shards > SHARDS_MAX or not all(0 <= one < shards for one in (*self.withheld, *self.opening)):
            raise ValueError("its shard numbers are out of range")

    def reference_of(self, part: HubRange) -> str:
        return part._replace(file=self.number * SET_FILES + part.file).reference

    def range_of(self, reference: str) -> HubRange:
        """Parse a reference. Raises ManifestError unless it is a part of one of these files."""
        found = re.fullmatch(r"hub:([0-9]{1,9}):([0-9]{1,15}):([0-9]{1,15})", reference)
        part = HubRange(*map(int, found.groups())) if found else HubRange(len(self.files), 0, 0)
        part = part._replace(file=part.file % SET_FILES)
        size_bytes = self.files[part.file].size_bytes if part.file < len(self.files) else 0
        is_inside = part.start < part.stop <= min(size_bytes, part.start + SHARD_BYTES_MAX)
        if not is_inside or self.reference_of(part) != reference:
            raise ManifestError("this is not a part of the swarm's data")
        return part


class ShardIndex(Struct, frozen=True):
    """The held-out data, which is the same for everybody, and either `shards` or `hub` to train on.

    mix: the number of shards whose examples are shuffled together.
    others: the swarm's further sources. All other fields are of this one alone.
    name, weight: if there are several, what it is called, and its turns among their examples.
    caveats: the kinds of those on the scores; see `protocol/caveats.py`.
    groups: of each test example, if they were held out by groups.
    """

    validation: Blob
    test: Blob
    shards: tuple[Blob, ...] = ()
    hub: HubSet | None = None
    mix: Annotated[int, Meta(ge=1, le=16)] = 1
    name: Annotated[str, Meta(max_length=200)] = ""
    weight: Annotated[int, Meta(ge=1, le=WEIGHTS)] = 1
    others: Annotated[tuple[ShardIndex, ...], Meta(max_length=SOURCES_MAX - 1)] = ()
    caveats: Annotated[tuple[str, ...], Meta(max_length=100)] = ()
    groups: tuple[Examples, ...] = ()

    def __post_init__(self) -> None:
        if bool(self.shards) == (self.hub is not None):
            raise ValueError("it needs exactly one source of shards")
        if self.groups and len(self.groups) != self.test.examples:
            raise ValueError("its groups are not those of its test data")

    @property
    def sources(self) -> tuple[ShardIndex, ...]:
        return (self, *self.others)

    def hub_of(self, reference: str) -> HubSet:
        """Return the data set that a reference is a part of. Raises ManifestError."""
        for hub in (one.hub for one in self.sources if one.hub):
            with suppress(ManifestError):
                hub.range_of(reference)
                return hub
        raise ManifestError("this is not a part of the swarm's data")

    def counts(self) -> list[int]:
        """Return the number of training examples in each shard."""
        if self.hub is None:
            return [one.examples for one in self.shards]
        counts = [one.examples for one in self.hub.files for _ in range(one.shards)]
        for shard in self.hub.withheld:
            counts[shard] = 0
        return counts

    def save(self) -> str:
        """Add the index to the swarm's files, and return its reference."""
        return swarm_files.current().put([msgspec.msgpack.encode(self)])


def load_index(reference: str, store: swarm_files.SwarmFileStore | None = None) -> ShardIndex:
    """Read an index from the swarm's files.

    Raises:
        ManifestError: it is invalid.
        ConfigError: it has not arrived.
    """
    if swarm_files.parse(reference)[1] > INDEX_BYTES_MAX:
        raise ManifestError("the list of the swarm's data is too large")
    file = (store or swarm_files.current()).get(reference, "the list of the swarm's data")
    try:
        return msgspec.msgpack.decode(file.read_bytes(), type=ShardIndex)
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise ManifestError(f"the list of the swarm's data is invalid: {error}", "update p2ptrain") from None
