"""Blobs of hashed row names, which peers blind and compare to find common rows. Does not import torch.

This is Diffie-Hellman private set intersection, as in PyVertical (2104.00489). A name multiplied by two
peers' secrets is the same in either order, and reveals nothing else.
"""

import hashlib
from collections.abc import Sequence

from p2ptrain.protocol.errors import WeightsError

MAGIC = b"p2ptrain names 1"
"""The prefix of a blob of names."""

NAME_BYTES = 32
ABSENT = -1


def hashed(identifier: str, seed: int) -> bytes:
    """Return a row's name, which differs between swarms."""
    return hashlib.blake2b(f"{seed} {identifier}".encode(), digest_size=NAME_BYTES).digest()


def pack(names: Sequence[bytes]) -> tuple[bytes, bytes]:
    """Return the parts of a blob."""
    return MAGIC, b"".join(names)


def are_names(data: bytes | memoryview) -> bool:
    """Return whether a blob holds names rather than weights."""
    return bytes(data[: len(MAGIC)]) == MAGIC


def unpack(data: bytes | memoryview, count: int | None = None) -> list[bytes]:
    """Parse a blob of names. Raises WeightsError if it is malformed or does not have `count` names."""
    found, rest = divmod(len(data) - len(MAGIC), NAME_BYTES)
    if not are_names(data) or rest or found != (found if count is None else count):
        raise WeightsError(f"{len(data)} bytes are not the names of {count or 'any'} rows")
    return [bytes(data[at : at + NAME_BYTES]) for at in range(len(MAGIC), len(data), NAME_BYTES)]


def match_rows(own: Sequence[bytes], other: Sequence[bytes]) -> list[int]:
    """Return each local row's index in `other`, or `ABSENT`."""
    where = {name: index for index, name in enumerate(other)}
    return [where.get(name, ABSENT) for name in own]
