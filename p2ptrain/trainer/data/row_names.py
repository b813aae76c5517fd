"""Names of rows as blobs: hashes that peers blind and compare, to find rows that both hold. Free of torch.

Diffie-Hellman private set intersection, as in PyVertical (2104.00489): a name that two peers have multiplied
by their secrets is the same in whatever order they did, and tells nobody anything else.
"""

import hashlib
from collections.abc import Sequence

from p2ptrain.protocol.errors import WeightsError

MARK = b"p2ptrain names 1"
"""Begins a blob of names."""

NAME_BYTES = 32
ABSENT = -1


def hashed(identifier: str, seed: int) -> bytes:
    """Return the name of a row: other swarms have other names for the same."""
    return hashlib.blake2b(f"{seed} {identifier}".encode(), digest_size=NAME_BYTES).digest()


def pack(names: Sequence[bytes]) -> tuple[bytes, bytes]:
    """Return the parts of a blob."""
    return MARK, b"".join(names)


def are_names(data: bytes | memoryview) -> bool:
    """Say whether a blob holds names, not weights."""
    return bytes(data[: len(MARK)]) == MARK


def unpack(data: bytes | memoryview, count: int | None = None) -> list[bytes]:
    """Read a blob of names; count: so many must be in it.

    Raises:
        WeightsError: it holds something else.
    """
    found, rest = divmod(len(data) - len(MARK), NAME_BYTES)
    if not are_names(data) or rest or found != (found if count is None else count):
        raise WeightsError(f"{len(data)} bytes that are not the names of {count or 'some'} rows")
    return [bytes(data[at : at + NAME_BYTES]) for at in range(len(MARK), len(data), NAME_BYTES)]


def places(own: Sequence[bytes], other: Sequence[bytes]) -> list[int]:
    """Return where each own row is among the other's; `ABSENT`: nowhere."""
    where = {name: place for place, name in enumerate(other)}
    return [where.get(name, ABSENT) for name in own]
