"""The files that hold a swarm's credit."""

import hashlib
from collections.abc import Callable, Iterable
from datetime import UTC, datetime
from pathlib import Path

import msgspec

from p2ptrain.home.swarms import SwarmFolder
from p2ptrain.membership.credit.collector import (
    ReceiptBook,
    SavedCredit,
)
from p2ptrain.membership.credit.model_work import ModelWork
from p2ptrain.membership.credit.records import (
    BOOTSTRAP_BYTES_MAX,
    CreditCodec,
    StoredRecord,
)
from p2ptrain.net.trust.certificates import SwarmVerifier, check_member
from p2ptrain.net.trust.identity import Identity
from p2ptrain.protocol.errors import Offence, RemoteProtocolError
from p2ptrain.protocol.messages import decode
from p2ptrain.protocol.types import PeerId
from p2ptrain.system import durable

CHECKSUM_BYTES = 32
"""Lets a table of 10,000 load without verifying its signatures again."""


def write_checked(path: Path, value: object) -> None:
    """Write msgpack and its checksum atomically. May raise OSError."""
    body = msgspec.msgpack.encode(value)
    durable.write(path, hashlib.sha256(body).digest() + body)


def read_checked[T](path: Path, kind: type[T]) -> T:
    """Read the output of `write_checked`. Raises OSError, or RemoteProtocolError if it is damaged."""
    with path.open("rb") as file:
        checksum, body = file.read(CHECKSUM_BYTES), file.read(2 * BOOTSTRAP_BYTES_MAX)
    if hashlib.sha256(body).digest() != checksum:
        raise RemoteProtocolError(Offence.MALFORMED, "it is damaged, or not a credit file")
    return decode(body, kind, "its content")


class CreditFiles:
    """The file `credit` holds this node's receipts, and `credit-records` all members' records.

    `credit-work` has their work in the model.
    A file that cannot be read counts as empty, after a call to `warn`: members have copies.
    """

    def __init__(self, folder: SwarmFolder, identity: Identity, warn: Callable[[str], None]) -> None:
        self._own, self._table, self._warn = folder.path / "credit", folder.path / "credit-records", warn
        self._work = folder.path / "credit-work"
        membership = folder.membership()
        self._root = membership.root
        verify = SwarmVerifier(self._root, lambda _: False).verify
        self.codec = CreditCodec(membership.swarm, identity, verify, self._was_member)

    def book(self) -> ReceiptBook:
        found = self._load(self._own, lambda: ReceiptBook(self.codec, read_checked(self._own, SavedCredit)))
        return found or ReceiptBook(self.codec, SavedCredit())

    def records(self) -> list[StoredRecord]:
        return self._load(self._table, lambda: read_checked(self._table, list[StoredRecord])) or []

    def model_work(self) -> ModelWork:
        return self._load(self._work, lambda: read_checked(self._work, ModelWork)) or ModelWork()

    def save_model_work(self, work: ModelWork) -> None:
        write_checked(self._work, work)

    def save_book(self, book: ReceiptBook) -> None:
        write_checked(self._own, book.saved)

    def save_records(self, records: Iterable[StoredRecord]) -> None:
        write_checked(self._table, list(records))

    def _load[T](self, path: Path, read: Callable[[], T]) -> T | None:
        try:
            return read()
        except FileNotFoundError:
            return None
        except (OSError, RemoteProtocolError) as error:
            reason = error.strerror if isinstance(error, OSError) else error.detail
            self._warn(f"{path} cannot be read ({reason}); the daemon recovers credit from other members")
            return None

    def _was_member(self, peer: PeerId, certificate: bytes, unix_s: int) -> bool:
        try:
            return check_member(self._root, certificate, datetime.fromtimestamp(unix_s, UTC)).peer == peer
        except RemoteProtocolError:
            return False
