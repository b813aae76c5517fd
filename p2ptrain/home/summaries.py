"""The members' summaries, on disk. Those of pictures stay through all stages of a swarm.

head/entries    each author's latest signed entry; only the daemon writes it
head/<id>       the summaries that those entries name
withdrawn       exists while this member gives no summary; only commands write it
"""

import logging
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

import msgspec
from msgspec.structs import replace

from p2ptrain.home.swarms import SwarmFolder
from p2ptrain.net.admission import entries as admission_entries
from p2ptrain.net.admission.entries import SignedEntry
from p2ptrain.net.blobs.chunks import clear_parts
from p2ptrain.net.trust.identity import read_private
from p2ptrain.protocol.errors import RemoteProtocolError
from p2ptrain.protocol.messages import Piece
from p2ptrain.protocol.summaries import AUTHORS_MAX, FOLDER, Entry
from p2ptrain.protocol.types import PeerId
from p2ptrain.system import durable, portable
from p2ptrain.trainer import swarm_files

logger = logging.getLogger(__name__)

WITHDRAWN = "withdrawn"


def is_withdrawn(folder: SwarmFolder) -> bool:
    return (folder.path / WITHDRAWN).exists()


def set_withdrawn(folder: SwarmFolder, withdraws: bool) -> None:
    durable.mark(folder.path / WITHDRAWN, withdraws)


def in_stage(signed: SignedEntry, stage: int) -> Entry:
    """Return what counts of an entry. A later stage begins with the adapters of the one before."""
    entry = signed.entry
    if signed.stage == stage:
        return entry
    return Entry(entry.author) if entry.local_round or entry.learnt else replace(entry, tuned=None)


class SummaryStore:
    """Each author's latest entry whose summaries are all here. Reading changes nothing on disk."""

    def __init__(self, folder: SwarmFolder) -> None:
        self.path = folder.path / FOLDER
        membership = folder.membership()
        self._me = membership.member.peer
        self.entries: dict[PeerId, SignedEntry] = {}
        for raw in self._stored():
            with suppress(RemoteProtocolError):  # members send a damaged one again
                signed = admission_entries.read(membership, raw)
                if all(map(self._is_whole, signed.entry.files)):
                    self.entries[signed.entry.author] = signed

    def _stored(self) -> list[bytes]:
        try:
            return msgspec.msgpack.decode(read_private(self.path / "entries"), type=list[bytes])
        except OSError, msgspec.DecodeError:
            return []

    def file_of(self, summary: Piece) -> Path:
        return self.path / summary.blob

    def _is_whole(self, summary: Piece) -> bool:
        try:
            found = swarm_files.reference_of(swarm_files.pieces_of(self.file_of(summary)))
        except OSError:
            return False
        return swarm_files.parse(found) == (summary.blob, summary.size_bytes)

    def wants(self, signed: SignedEntry) -> bool:
        """Return whether an entry is its author's newest, and has a place."""
        if known := self.entries.get(signed.entry.author):
            return signed.version > known.version
        return signed not in self._surplus([*self.entries.values(), signed])

    def _surplus(self, entries: Iterable[SignedEntry]) -> list[SignedEntry]:
        ordered = sorted(entries, key=lambda one: (one.member.slot, one.member.peer))
        return [one for one in ordered[AUTHORS_MAX:] if one.member.peer != self._me]

    def put(self, signed: SignedEntry) -> None:
        """Store an entry whose summaries are here, and delete those that it replaces."""
        before = self.entries.get(signed.entry.author)
        self.entries[signed.entry.author] = signed
        self.remove([one.entry.author for one in self._surplus(self.entries.values())])
        self.discard(before.entry.files if before else [])

    def remove(self, authors: Iterable[PeerId]) -> None:
        gone = [self.entries.pop(one) for one in authors]
        try:
            durable.write(self.path / "entries", msgspec.msgpack.encode([*map(_raw, self.entries.values())]))
        except OSError as error:  # the next change is stored whole
            logger.warning("the members' summaries could not be stored: %s", error)
        self.discard([file for one in gone for file in one.entry.files])

    def discard(self, summaries: Iterable[Piece]) -> None:
        """Delete these summaries, unless an entry names them."""
        for blob in {one.blob for one in summaries} - self._named():
            portable.discard(self.path / blob)

    def sweep(self) -> None:
        """Delete what no entry names. Call this before the trainer or a download can add a file."""
        durable.make_folder(self.path)
        clear_parts(self.path)
        named = self._named()
        for file in self.path.glob("?" * 64):
            if file.name not in named:
                portable.discard(file)

    def _named(self) -> set[str]:
        return {file.blob for one in self.entries.values() for file in one.entry.files}


def _raw(signed: SignedEntry) -> bytes:
    return signed.raw
