"""Gets a shard's bytes for this process: from disk, or else from its daemon, or else from the hub."""

import zlib
from contextvars import ContextVar

from p2ptrain.data.storage import hub
from p2ptrain.data.storage.cache import CAP_BYTES, ShardCache
from p2ptrain.data.storage.index import SHARD_BYTES_MAX, Blob, HubSet
from p2ptrain.protocol.errors import ConfigError, ManifestError
from p2ptrain.trainer import swarm_files
from p2ptrain.trainer.process import shard_link


class UnavailableError(ConfigError):
    """Nobody sent a shard. A later attempt may succeed."""


may_fetch = ContextVar("fetches", default=True)
"""False while a thread looks only for what is on disk."""


def cache() -> ShardCache:
    return ShardCache(swarm_files.current().folder)


def read(reference: str, source: HubSet | None = None) -> bytes:
    """Return verified bytes. `source` is the data set that a hub reference is part of.

    Raises:
        UnavailableError: they cannot be fetched now.
    """
    shards = cache()
    reason = "no member has sent this data yet"
    if (content := shards.read(reference)) is not None:
        return content
    if not may_fetch.get():
        raise UnavailableError(reason)
    if shard_link.daemon is not None:
        reason = shard_link.daemon.fetch(reference) or reason
    elif source is not None:
        try:
            fetch_from_hub(source, reference, shards)
        except hub.HubError as error:
            raise UnavailableError(error.message, error.hint) from error
        shards.trim(CAP_BYTES)
    if (content := shards.read(reference)) is None:
        raise UnavailableError(reason, "train while another member is online")
    return content


def fetch_from_hub(source: HubSet, reference: str, shards: ShardCache) -> None:
    """Download a range into the cache. Raises HubError, or OSError if it cannot be stored."""
    part = source.range_of(reference)
    pinned = source.pinned.get(reference)
    content = hub.read_range(source, part)
    if pinned is not None and pinned.reference != swarm_files.reference_of([content]):
        raise hub.changed(source, source.files[part.file])
    shards.add(reference, content)


def pack(content: bytes, examples: int) -> Blob:
    """Compress a shard that the founder has cut, and add it to the swarm's files."""
    return Blob.of(swarm_files.current().put([zlib.compress(content, 4)]), examples)


def unpack(stored: bytes) -> bytes:
    """Undo `pack`. Raises ManifestError."""
    stream = zlib.decompressobj()
    try:
        content = stream.decompress(stored, SHARD_BYTES_MAX)
    except zlib.error as error:
        raise ManifestError(f"a shard cannot be unpacked: {error}") from None
    if not stream.eof:
        raise ManifestError("a shard is incomplete or too large")
    return content
