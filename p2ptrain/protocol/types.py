"""The name of a blob: a hash over the hashes of its chunks, so that a wrong chunk is found as it arrives.

The few names that every part of the program shares.

Peers' words, made harmless before anyone reads them.
"""

import base64
import hashlib
import struct
import unicodedata
from collections.abc import Iterable
from functools import lru_cache
from typing import NewType

from p2ptrain.protocol import limits

TURN = "\x1e"
"""Stands before each turn of a conversation, in a prompt for a language model."""


@lru_cache(maxsize=4096)
def clean(text: str, chars_max: int = limits.NAME_CHARS_MAX) -> str:
    """Replace whatever is not a printable character: escapes, bidi marks, zero-width and private ones."""
    normal = unicodedata.normalize("NFC", text[: 4 * chars_max])[:chars_max]
    return "".join(c if c.isprintable() else "·" for c in normal)


PeerId = NewType("PeerId", bytes)
"""A peer: its Ed25519 public key, 32 bytes. As text: 52 lower-case base32 letters."""

SwarmId = NewType("SwarmId", bytes)
"""A swarm: SHA-256 over its root key, 32 bytes."""

Ref = NewType("Ref", str)
"""Any weights that the trainer can name: a blob or a slot."""

BlobId = NewType("BlobId", Ref)
"""Weights by content, 64 hex digits: the same on every peer."""

Slot = NewType("Slot", Ref)
"""Weights by place, a short word: only this trainer knows it."""

OWN = Slot(Ref("own"))
"""The weights that the trainer is training now."""

Ranges = tuple[tuple[int, int], ...]
"""Numbers of the vector of weights, each range from its first to before its second; none: all of them."""

Seconds = float
"""Monotonic seconds. Peers' clocks are never compared."""


@lru_cache(maxsize=16_384)
def peer_text(peer: PeerId) -> str:
    """Write a peer id as people and host names carry it: 52 letters."""
    return base64.b32encode(peer).decode().rstrip("=").lower()


def peer_from_text(text: str) -> PeerId:
    """Read 52 base32 letters; raises ValueError for anything else."""
    if len(text) != 52:
        raise ValueError(f"a peer id has 52 letters, not {len(text)}")
    return PeerId(base64.b32decode(text.upper() + "===="))


def short(peer: PeerId) -> str:
    """Eight letters: enough to tell peers apart on a screen, never used as a key."""
    return peer_text(peer)[:8]


def is_blob(ref: Ref) -> bool:
    """Tell content from place: slots are short words."""
    return len(ref) == 64


BLOB_DOMAIN = b"p2ptrain-blob-v1\0"
DIGEST_BYTES = hashlib.sha256().digest_size


def chunk_count(size_bytes: int) -> int:
    """Return how many chunks a blob of that size has; the last one may be shorter."""
    return -(-size_bytes // limits.BLOB_CHUNK_BYTES)


def chunk_digest(chunk: bytes | bytearray | memoryview) -> bytes:
    """Return the SHA-256 of one chunk, 32 bytes."""
    return hashlib.sha256(chunk).digest()


def blob_id(size_bytes: int, chunk_digests: Iterable[bytes]) -> BlobId:
    """Return the id of a blob of that size with those chunks."""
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


def count(number: int, noun: str) -> str:
    """Write a number of things."""
    return f"{number} {noun}{'' if number == 1 else 's'}"
