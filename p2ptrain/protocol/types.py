"""Identifiers for peers, swarms and weights, and small helpers for text and dictionaries."""

import base64
import hashlib
import struct
import unicodedata
from collections.abc import Iterable
from functools import lru_cache
from typing import NewType

from p2ptrain.protocol import limits

PeerId = NewType("PeerId", bytes)
"""A peer's 32-byte Ed25519 public key."""

SwarmId = NewType("SwarmId", bytes)
"""The 32-byte SHA-256 hash of a swarm's root key."""

Ref = NewType("Ref", str)
"""A reference to weights: a blob id or a slot."""

BlobId = NewType("BlobId", Ref)
"""The content hash of weights, as 64 hex digits. It is the same on every peer."""

Slot = NewType("Slot", Ref)
"""A short name for weights, local to one trainer."""

OWN = Slot(Ref("own"))
"""The local weights, which are being trained."""

SNAPSHOT = Slot(Ref("snapshot"))
"""A copy that is evaluated while training goes on. Checkpoints leave it out."""

ANCHOR, MIXED = Slot(Ref("anchor")), Slot(Ref("last-mixed"))
"""The local weights when members went away, and after the last exchange. Checkpoints leave them out too."""

SOLVED = Slot(Ref("solved"))
"""The model whose head was solved last. Checkpoints leave it out as well."""

CHOSEN = Slot(Ref("chosen"))
"""The best weights so far by the task's `best_by`, which the trainer keeps by itself."""

Ranges = tuple[tuple[int, int], ...]
"""Half-open index ranges in the weight vector. An empty tuple selects everything."""

Seconds = float
"""Monotonic seconds. Peers' clocks are never compared."""

BLOB_DOMAIN = b"p2ptrain-blob-v1\0"
DIGEST_BYTES = hashlib.sha256().digest_size

TURN = "\x1e"
"""Precedes each turn of a conversation in a language model's prompt."""


@lru_cache(maxsize=16_384)
def peer_text(peer: PeerId) -> str:
    """Format a peer id as 52 lower-case base32 characters, for display and host names."""
    return base64.b32encode(peer).decode().rstrip("=").lower()


@lru_cache(maxsize=16_384)
def peer_from_text(text: str) -> PeerId:
    """Parse the output of `peer_text`. Raises ValueError for anything else."""
    if len(text) != 52:
        raise ValueError(f"a peer id has 52 letters, not {len(text)}")
    return PeerId(base64.b32decode(text.upper() + "===="))


def short(peer: PeerId) -> str:
    """Abbreviate a peer id for display. Never use the result as a key."""
    return peer_text(peer)[:8]


def is_blob(ref: Ref) -> bool:
    """Return whether a reference is a blob id rather than a slot."""
    return len(ref) == 64


def chunk_count(size_bytes: int) -> int:
    """Return the number of chunks in a blob. The last one may be short."""
    return -(-size_bytes // limits.BLOB_CHUNK_BYTES)


def chunk_digest(chunk: bytes | bytearray | memoryview) -> bytes:
    return hashlib.sha256(chunk).digest()


def blob_id(size_bytes: int, chunk_digests: Iterable[bytes]) -> BlobId:
    """Hash a blob's chunk digests into its id. This lets each chunk be verified as it arrives."""
    digest = hashlib.sha256(BLOB_DOMAIN)
    digest.update(struct.pack(">QI", size_bytes, limits.BLOB_CHUNK_BYTES))
    for chunk in chunk_digests:
        digest.update(chunk)
    return BlobId(Ref(digest.hexdigest()))


def hash_blob(data: bytes | bytearray | memoryview) -> BlobId:
    """Return the id of a whole blob; a memoryview must be contiguous."""
    octets = memoryview(data).cast("B")
    step = limits.BLOB_CHUNK_BYTES
    return blob_id(len(octets), (chunk_digest(octets[at : at + step]) for at in range(0, len(octets), step)))


@lru_cache(maxsize=4096)
def clean(text: str, chars_max: int = limits.NAME_CHARS_MAX) -> str:
    """Sanitise untrusted text: replace escapes, bidi marks, zero-width and other unprintable characters."""
    normal = unicodedata.normalize("NFC", text[: 4 * chars_max])[:chars_max]
    return "".join(c if c.isprintable() else "·" for c in normal)


def remember[K, V](recent: dict[K, V], key: K, value: V, limit: int) -> None:
    """Store a value as the newest entry, and evict the oldest beyond `limit`."""
    recent.pop(key, None)
    recent[key] = value
    if len(recent) > limit:
        del recent[next(iter(recent))]


def either(choices: Iterable[str]) -> str:
    """Join choices as in `a, b or c`."""
    *first, last = choices
    return f"{', '.join(first)} or {last}" if first else last


def plural(number: int, noun: str) -> str:
    """Format a number with a singular or plural noun."""
    return f"{number:,} {noun}{'' if number == 1 else 's'}"
