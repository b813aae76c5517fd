"""Stores the pieces of rounds. A restart verifies them, so nothing is synced."""

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from threading import get_ident
from typing import Protocol

from p2ptrain.protocol.errors import WeightsError
from p2ptrain.protocol.messages import Piece
from p2ptrain.protocol.types import BlobId, Ref, hash_blob
from p2ptrain.system import portable

FOLDER = "pieces"
"""Inside the folder of blobs."""


class PieceMissingError(WeightsError):
    """The piece is not stored on this node."""


class PieceStore(Protocol):
    def put(self, parts: Sequence[bytes | memoryview]) -> Piece:
        """Store the joined parts. Raises WeightsError on failure."""

    def read(self, blob: BlobId) -> bytes:
        """Raises PieceMissingError."""

    def drop(self, blob: BlobId) -> None:
        """Delete a piece if it exists."""

    def names(self) -> list[BlobId]:
        """List all that is stored, including unfinished files."""


def sweep(store: PieceStore) -> tuple[BlobId, ...]:
    """Delete the pieces that do not match their ids, and return the others."""
    kept = []
    for blob in store.names():
        with suppress(PieceMissingError):
            if hash_blob(store.read(blob)) == blob:
                kept.append(blob)
                continue
        store.drop(blob)
    return tuple(kept)


class MemoryPieces:
    def __init__(self, held: dict[BlobId, bytes]) -> None:
        self._held = held

    def put(self, parts: Sequence[bytes | memoryview]) -> Piece:
        data = b"".join(parts)
        self._held[blob := hash_blob(data)] = data
        return Piece(blob, len(data))

    def read(self, blob: BlobId) -> bytes:
        if blob not in self._held:
            raise PieceMissingError(f"the piece {blob[:12]} is not here")
        return self._held[blob]

    def drop(self, blob: BlobId) -> None:
        self._held.pop(blob, None)

    def names(self) -> list[BlobId]:
        return list(self._held)


class FolderPieces:
    """Files named by their ids, which the daemon also serves and downloads to."""

    def __init__(self, blobs: Path) -> None:
        self._folder = blobs / FOLDER

    def names(self) -> list[BlobId]:
        return [BlobId(Ref(file.name)) for file in self._folder.glob("*")]

    def put(self, parts: Sequence[bytes | memoryview]) -> Piece:
        data = b"".join(parts)
        part = self._folder / f"{get_ident()}.writing"
        blob = hash_blob(data)
        try:
            if not (self._folder / blob).exists():
                self._folder.mkdir(exist_ok=True)
                part.write_bytes(data)
                portable.move_blob(part, self._folder / blob)
        except OSError as error:
            with suppress(OSError):
                part.unlink()
            raise WeightsError(f"a piece could not be written: {error}", "free some disk space") from error
        return Piece(blob, len(data))

    def read(self, blob: BlobId) -> bytes:
        try:
            return (self._folder / blob).read_bytes()
        except OSError:
            raise PieceMissingError(f"the piece {blob[:12]} is not here") from None

    def drop(self, blob: BlobId) -> None:
        with suppress(OSError):
            (self._folder / blob).unlink()
