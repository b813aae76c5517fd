"""Files that all members need: a tokeniser, a base model, initial weights. Does not import torch.

The manifest's settings refer to each as `blob:<id>:<bytes>`, so the founder's signature covers its content. A
trainer that lacks a file asks its daemon to fetch it from other members.
"""

import os
import re
import shutil
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import msgspec

from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import ConfigError, ManifestError
from p2ptrain.protocol.types import BlobId, Ref, blob_id, chunk_digest
from p2ptrain.system import caches, durable, portable
from p2ptrain.trainer import activity, interruption
from p2ptrain.trainer.process import messages

Pieces = Iterable[bytes | memoryview]

VARIABLE = "P2PTRAIN_SWARM_FILES"
"""Passes the folder to tasks in whichever process they run."""

LEDGER_PREFIX = "splits-"
"""Begins the names of the files there that say which of this member's examples are held out."""

COPY_PREFIX = "ledger-"
"""The same for their copies, which lie beside the checkpoint."""

UNKNOWN_LEDGER = f"{LEDGER_PREFIX}unknown"
"""If this file is there, the swarm has trained on files of which no ledger knows."""

POLL_INTERVAL_S = 0.1
JSON_BYTES_MAX = 16 * limits.MIB

ask_daemon: Callable[[messages.FileRequest], None] | None = None
"""Set in a daemon's trainer process."""


def reference_of(pieces: Pieces) -> str:
    """Return the reference of the concatenated pieces, holding at most one chunk in memory."""
    digests, chunk, size = [], bytearray(), 0
    for piece in (memoryview(one) for one in pieces):
        size += len(piece)
        while piece:
            room = limits.BLOB_CHUNK_BYTES - len(chunk)
            chunk += piece[:room]
            piece = piece[room:]
            if len(chunk) == limits.BLOB_CHUNK_BYTES:
                digests.append(chunk_digest(chunk))
                chunk.clear()
    return f"blob:{blob_id(size, [*digests, chunk_digest(chunk)] if chunk else digests)}:{size}"


def parse(reference: object) -> tuple[BlobId, int]:
    """Return a reference's blob id and size. Raises ManifestError if it is malformed."""
    found = re.fullmatch(r"blob:([0-9a-f]{64}):([0-9]{1,14})", str(reference))
    if found is None:
        raise ManifestError(
            "the swarm's manifest has a bad file reference", "ask its founder for a new swarm"
        )
    return BlobId(Ref(found[1])), int(found[2])


def pieces_of(file: Path) -> Iterator[bytes]:
    with file.open("rb") as stream:
        while chunk := stream.read(limits.BLOB_CHUNK_BYTES):
            yield chunk


def link(source: Path, target: Path) -> None:
    """Hard-link an immutable file, or copy it if links are unsupported."""
    durable.make_folder(target.parent)
    try:
        os.link(source.resolve(), target)
    except FileExistsError:
        pass
    except OSError:
        new = target.with_name(f"{target.name}.{os.getpid()}.new")
        try:
            durable.sync(shutil.copyfile(source, new))
            portable.move_blob(new, target)
        finally:
            portable.discard(new)
    durable.sync_names(target.parent)


@dataclass(frozen=True)
class SwarmFileStore:
    """A folder of swarm files named by their ids. `ask` requests a missing file."""

    folder: Path
    ask: Callable[[messages.FileRequest], None] | None = None

    def path(self, reference: str) -> Path:
        return self.folder / parse(reference)[0]

    def has(self, reference: str) -> bool:
        """Return whether a file is here. One that was cut is deleted, to be fetched again."""
        path = self.path(reference)
        blob, size_bytes = parse(reference)
        try:
            # The reference may be wrong, and then the file stays.
            if path.stat().st_size == size_bytes or parse(reference_of(pieces_of(path)))[0] == blob:
                return True
        except FileNotFoundError:
            return False
        portable.discard(path)
        return False

    def put(self, pieces: Pieces) -> str:
        """Write a file and return its reference."""
        durable.make_folder(self.folder)
        new = self.folder / f"{os.getpid()}-{threading.get_ident()}.new"
        try:
            with new.open("wb") as stream:
                stream.writelines(pieces)
            reference = reference_of(pieces_of(new))
            if not self.has(reference):
                durable.sync(new)
                portable.move_blob(new, self.path(reference))
                durable.sync_names(self.folder)
        finally:
            portable.discard(new)
        return reference

    def put_json(self, value: object) -> str:
        """Write a value as JSON and return its reference."""
        return self.put([msgspec.json.encode(value)])

    def get(self, reference: str, what: str, gives_up: Callable[[], bool] = lambda: False) -> Path:
        """Return a file's path, waiting for a member to send it. `what` describes it for the user.

        Raises:
            ConfigError: the file does not arrive.
        """
        path, (blob, size) = self.path(reference), parse(reference)
        if not self.has(reference) and self.ask is not None:
            if not 0 < size <= limits.BLOB_BYTES_MAX:
                raise ConfigError(
                    f"members cannot send {what}: {size:,} bytes", "load the same model as they do"
                )
            parent = os.getppid()
            self.ask(messages.FileRequest(blob, size, what))
            while not (path.exists() or gives_up() or interruption.is_wanted()) and os.getppid() == parent:
                activity.has_waited.set()
                time.sleep(POLL_INTERVAL_S)
        if not path.exists():
            raise ConfigError(
                f"no member has sent {what} yet", "start training while another member is online"
            )
        return path

    def get_json[T](self, reference: str, what: str, kind: type[T]) -> T:
        """Like `get`, but decode the file. Raises ManifestError if it is not a valid `kind`."""
        if parse(reference)[1] > JSON_BYTES_MAX:
            raise ManifestError(f"{what} is too large")
        try:
            return msgspec.json.decode(self.get(reference, what).read_bytes(), type=kind)
        except (msgspec.DecodeError, UnicodeError) as error:
            raise ManifestError(f"{what} cannot be read: {error}", "update p2ptrain") from None


def folder_in_use() -> Path | None:
    """Return the folder of this process's swarm, if it has one."""
    return Path(folder) if (folder := os.environ.get(VARIABLE)) else None


def has_ledger(files: Path) -> bool:
    """Return whether a swarm's files have a ledger of any kind, or its checkpoint a copy of one."""
    return any(files.glob(f"{LEDGER_PREFIX}*")) or any(files.parent.glob(f"checkpoint/{COPY_PREFIX}*"))


def current() -> SwarmFileStore:
    """Return the store of this process's swarm, or one in the cache if there is no swarm."""
    return SwarmFileStore(folder_in_use() or caches.folder() / "files", ask_daemon)


def use(folder: str | Path) -> None:
    """Set the current store's folder. An empty string selects the cache."""
    os.environ[VARIABLE] = str(folder)


@contextmanager
def using(folder: Path) -> Iterator[None]:
    """Set the current store's folder for a while."""
    before = folder_in_use()
    use(folder)
    try:
        yield
    finally:
        use(before or "")
