"""Remembers which command has written a file, for which swarm, and with which content.

Receipts lie in the cache, since many commands have no home, and losing one destroys nothing. They are synced
all the same: after a power cut, an outdated one would say that the user has changed the file.
"""

import hashlib
import os
import random
from contextlib import suppress
from pathlib import Path

import msgspec
from msgspec import Struct

from p2ptrain.system import caches, durable

FOLDER = "outputs"

SWEPT = 4
"""The receipts that are checked for each file that is written. Any number above 1 keeps up (guess)."""


class Receipt(Struct, frozen=True, array_like=True):
    """`digests` has the new content, and the earlier one if a killed command may have left that in place."""

    file: bytes
    command: str
    origin: str
    digests: tuple[bytes, ...]


def digest_of(file: Path) -> bytes:
    with file.open("rb") as stream:
        return hashlib.file_digest(stream, "sha256").digest()


def find(file: Path) -> Receipt | None:
    return _read(_place(file))


def keep(file: Path, command: str, origin: str, digests: tuple[bytes, ...]) -> None:
    """Store a file's receipt, if the cache can be written."""
    with suppress(OSError):
        durable.make_folder(caches.folder() / FOLDER)
        durable.write(_place(file), msgspec.msgpack.encode(Receipt(_name(file), command, origin, digests)))


def drop(file: Path) -> None:
    with suppress(OSError):
        durable.remove(_place(file))


def sweep() -> None:
    """Delete a few receipts whose files are gone, as a script may write to a new name each time."""
    with suppress(OSError):
        places = list((caches.path() / FOLDER).glob("[!.]*"))
        for place in random.sample(places, min(SWEPT, len(places))):
            if (receipt := _read(place)) is None or not os.path.lexists(receipt.file):
                place.unlink()


def _read(place: Path) -> Receipt | None:
    try:
        return durable.read(place, Receipt, msgspec.msgpack)
    except OSError:
        return None


def _name(file: Path) -> bytes:
    """A file that is itself a link may be replaced by a plain one, and must keep its receipt then."""
    return os.fsencode(os.path.normcase(file.parent.resolve() / file.name))


def _place(file: Path) -> Path:
    return caches.path() / FOLDER / hashlib.sha256(_name(file)).hexdigest()[:32]
