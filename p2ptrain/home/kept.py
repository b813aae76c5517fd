"""The weights that this computer keeps for members that are away, or has fetched from them.

    kept/HASH       a file of weights, or a fragment of a snapshot
    kept/index      the copies of the best weights so far
    kept/final      on a server, the copy of the swarm's result
    kept/offered    the model that the daemon downloads for a command
    kept/accepted   the same, once the command has evaluated it

A file stays for as long as one of these records names it. A command deletes only files that its own record
has named, since the daemon may be about to name any other.

Under `diloco` a server's shared weights lie here too, by other names: `daemon/training/kept_weights.py`.
"""

import logging
from collections.abc import Iterable
from contextlib import suppress
from typing import Annotated

import msgspec
from msgspec import Meta, Struct

from p2ptrain.home.swarms import SwarmFolder
from p2ptrain.net.admission.succession import COPIES_MAX, KeptCopy
from p2ptrain.protocol.messages import TAG_BYTES, Natural, Piece
from p2ptrain.protocol.types import BlobId, Ref
from p2ptrain.system import durable, portable

logger = logging.getLogger(__name__)

PARTS_MAX = 256


class RunProgress(Struct, frozen=True, array_like=True):
    """How far a member has come. `work` is in steps, as in `Best`."""

    rollbacks: Natural = 0
    is_final: bool = False
    work: Natural = 0

    def is_ahead_of(self, other: RunProgress) -> bool:
        """Return whether this member has come further than the other. None is ahead of a final one."""
        if self.rollbacks != other.rollbacks:
            return self.rollbacks > other.rollbacks
        return not other.is_final and (self.is_final or self.work > other.work)


class Held(Struct, frozen=True, array_like=True):
    """The model that a member holds, as it tells others. Fields may only be appended.

    parts: one file of whole weights, or the fragments of a snapshot. There are none while it writes those.
    goal: a digest of the goal that it knows. Its standing is final only for that one.
    weights: the hash of a final model's values, once that is tested.
    """

    stage: Natural
    standing: RunProgress
    parts: Annotated[tuple[Piece, ...], Meta(max_length=PARTS_MAX)]
    is_snapshot: bool = False
    goal: Annotated[bytes, Meta(max_length=TAG_BYTES)] = b""
    weights: Annotated[str, Meta(max_length=64)] = ""

    def differs_from(self, other: Held) -> bool:
        """Return whether these are known to be other weights. A snapshot may hold the same as a file."""
        if self.weights and other.weights:
            return self.weights != other.weights
        return self.is_snapshot == other.is_snapshot and self.parts != other.parts


class Fetched(Struct, frozen=True):
    """Another member's model.

    time: the Unix time of the download.
    loss, accuracy: on this member's validation data, once they are accepted.
    instead_of: the file of this member's own final result, if it had one then.
    """

    held: Held
    source: str
    time: float
    loss: float | None = None
    accuracy: float | None = None
    instead_of: str = ""


# -- the records -----------------------------------------------------------------------------------------


def _read[T](folder: SwarmFolder, record: str, kind: type[T]) -> T | None:
    """Return None if it is missing or damaged. Raises OSError if it cannot be read for now."""
    try:
        data = portable.retry_while_locked((folder.kept / record).read_bytes)
        return msgspec.msgpack.decode(data, type=kind)
    except FileNotFoundError, ValueError, RecursionError:
        return None


def _readable[T](folder: SwarmFolder, record: str, kind: type[T]) -> T | None:
    with suppress(OSError):
        return _read(folder, record, kind)
    return None


def _write(folder: SwarmFolder, record: str, value: object) -> None:
    durable.make_folder(folder.kept)
    durable.write(folder.kept / record, msgspec.msgpack.encode(value))


def copies(folder: SwarmFolder) -> list[KeptCopy]:
    found = _readable(folder, "index", list[KeptCopy])
    if found is None and (index := folder.kept / "index").exists():
        logger.warning("%s is damaged: the best weights will be copied from members again", index)
    return [one for one in (found or [])[-COPIES_MAX:] if (folder.kept / one.offer.blob).exists()]


def store_copies(folder: SwarmFolder, found: list[KeptCopy]) -> None:
    """Raises OSError, also if a command has meanwhile deleted the file of the last one, which is new."""
    (folder.kept / found[-1].offer.blob).stat()
    _write(folder, "index", found)


def store_final(folder: SwarmFolder, blob: BlobId) -> None:
    _write(folder, "final", blob)


def has_final(folder: SwarmFolder, blob: str) -> bool:
    """Return whether this file is here to stay. A later copy would displace a mere copy."""
    is_named = _readable(folder, "final", str) == blob
    return (folder.blobs / blob).exists() or (is_named and (folder.kept / blob).exists())


def offered(folder: SwarmFolder) -> Fetched | None:
    return _readable(folder, "offered", Fetched)


def store_offered(folder: SwarmFolder, fetched: Fetched) -> None:
    _write(folder, "offered", fetched)


def accepted(folder: SwarmFolder) -> Fetched | None:
    """Return the weights that were last accepted. `result.accepted` says whether they still count."""
    return _readable(folder, "accepted", Fetched)


def accept(folder: SwarmFolder, fetched: Fetched) -> None:
    """Make downloaded weights the result, and delete those that were fetched before."""
    before = accepted(folder)
    _write(folder, "accepted", fetched)
    _forget(folder, "offered")
    release(folder, _blobs_of(before))


def refuse(folder: SwarmFolder) -> None:
    _forget(folder, "offered")


def forget_accepted(folder: SwarmFolder, *, is_damaged: bool = False) -> None:
    """A damaged file is deleted whatever else names it, so that it is fetched again."""
    for blob in _blobs_of(accepted(folder)) if is_damaged else ():
        portable.discard(folder.kept / blob)
    _forget(folder, "accepted")


def _forget(folder: SwarmFolder, record: str) -> None:
    before = _readable(folder, record, Fetched)
    portable.discard(folder.kept / record)
    release(folder, _blobs_of(before))


# -- the files -------------------------------------------------------------------------------------------


def has(folder: SwarmFolder, blob: str) -> bool:
    """Return whether a file of weights is on this computer, kept or as the member's own."""
    return any((one / blob).exists() for one in (folder.blobs, folder.kept))


def files(folder: SwarmFolder) -> set[BlobId]:
    return {BlobId(Ref(one.name)) for one in folder.kept.glob("[0-9a-f]" * 64)}


def release(folder: SwarmFolder, blobs: Iterable[BlobId]) -> None:
    """Delete those of these files that no record names. If one cannot be read, all stay."""
    with suppress(OSError):
        for blob in set(blobs) - _named(folder):
            portable.discard(folder.kept / blob)


def _named(folder: SwarmFolder) -> set[str | None]:
    # In this order, since a command writes `accepted` before it deletes `offered`.
    fetched = [_read(folder, record, Fetched) for record in ("offered", "accepted")]
    return {
        *(blob for one in fetched for blob in _blobs_of(one)),
        *(one.offer.blob for one in _read(folder, "index", list[KeptCopy]) or ()),
        _read(folder, "final", str),
    }


def _blobs_of(fetched: Fetched | None) -> list[BlobId]:
    return [one.blob for one in fetched.held.parts] if fetched else []
