"""Records a node's inputs so that a run can be replayed for debugging.

The file consists of frames (u32 length, msgpack): a header, then each input with its time and a digest of the
resulting effects.
"""

import contextlib
import hashlib
import logging
import struct
from collections.abc import Callable, Collection, Iterator
from functools import reduce
from operator import or_
from pathlib import Path
from typing import Any, BinaryIO

import msgspec
from msgspec import Struct

from p2ptrain.home.home import untrusted_module_error
from p2ptrain.migrations.manifest import read_manifest
from p2ptrain.node.node import Node
from p2ptrain.node.strategies import is_import_path, node_setup
from p2ptrain.protocol import inputs, limits
from p2ptrain.protocol.effects import Effect, digest
from p2ptrain.protocol.errors import ConfigError, reading
from p2ptrain.protocol.inputs import Input
from p2ptrain.protocol.messages import Contact
from p2ptrain.protocol.signed_envelope import MessageCodec, Opener
from p2ptrain.protocol.types import BlobId, PeerId, Seconds, SwarmId, clean
from p2ptrain.system import portable

logger = logging.getLogger(__name__)

_LENGTH = struct.Struct(">I")
DIGEST_BYTES = 8
_NO_EFFECTS = hashlib.blake2b(digest([]), digest_size=DIGEST_BYTES).digest()
"""Precomputed, because most inputs have no effects."""

_BUFFER_BYTES = 4096
"""The most that a killed run loses. Python 3.14's default of 128 KiB can hold a minute of inputs."""


class Header(Struct, frozen=True):
    """Everything needed to rebuild the node."""

    swarm: SwarmId
    me: PeerId
    manifest: bytes
    seed: int
    contact: Contact
    stage: int = 1


class _Received(Struct, frozen=True, tag=True):
    via: PeerId
    raw: bytes


class _Signed(Struct, frozen=True, tag=True):
    raw: bytes


class _Started(Struct, frozen=True, tag=True):
    contacts: tuple[bytes, ...]
    held: tuple[BlobId, ...]


_PACKED: dict[type[Input], Callable[[Any], Struct]] = {
    inputs.Received: lambda event: _Received(event.via, event.message.raw),
    inputs.Signed: lambda event: _Signed(event.message.raw),
    inputs.Started: lambda event: _Started(tuple(one.raw for one in event.contacts), event.held),
}
"""Inputs that hold verified messages are recorded as their bytes."""

_Plain: Any = reduce(or_, (kind for kind in Input.__subclasses__() if kind not in _PACKED))


class JournalEntry(Struct, frozen=True, array_like=True):
    """One input and a digest of its effects."""

    now: Seconds
    event: _Received | _Signed | _Started | _Plain
    effects: bytes


class Divergence(Struct, frozen=True):
    """An input whose effects differed in the replay."""

    index: int
    now: Seconds
    event: str


class Journal:
    """Records a run, up to `limits.JOURNAL_BYTES_MAX`."""

    def __init__(self, path: Path, header: Header) -> None:
        with contextlib.suppress(FileNotFoundError, PermissionError):  # Windows cannot rename an open file
            portable.move(path, path.with_name(path.name + ".1"))
        self._file: BinaryIO | None = path.open("wb", buffering=_BUFFER_BYTES)
        self._left = limits.JOURNAL_BYTES_MAX
        self._encoder = msgspec.msgpack.Encoder()
        self._write(header)

    def record(self, now: Seconds, event: Input, effects: list[Effect]) -> None:
        if self._file is not None:
            pack = _PACKED.get(type(event))
            self._write(JournalEntry(now, pack(event) if pack else event, effects_digest(effects)))

    def close(self) -> None:
        file, self._file = self._file, None
        if file is not None:
            with contextlib.suppress(OSError):
                file.close()

    def _write(self, value: Header | JournalEntry) -> None:
        assert self._file is not None
        data = self._encoder.encode(value)
        self._left -= _LENGTH.size + len(data)
        if self._left < 0:
            self.close()
            return
        try:
            self._file.write(_LENGTH.pack(len(data)) + data)
        except OSError as error:  # training continues without the journal
            logger.warning("the journal of this run ends here: %s", error.strerror)
            self.close()


def effects_digest(effects: list[Effect]) -> bytes:
    return hashlib.blake2b(digest(effects), digest_size=DIGEST_BYTES).digest() if effects else _NO_EFFECTS


def replay(path: Path, trusted: Collection[str] = ()) -> tuple[int, list[Divergence]]:
    """Replay a run, and return the number of inputs and the divergences.

    Raises:
        ConfigError: the file is not a journal.
        ManifestError: the strategy is not installed, or is a module that is not `trusted`.
    """
    frames = _frames(path)
    try:
        header = msgspec.msgpack.decode(next(frames), type=Header)
        manifest = read_manifest(header.manifest)
        if is_import_path(manifest.strategy) and manifest.strategy not in trusted:
            raise untrusted_module_error(manifest.strategy, f"--trust {clean(manifest.strategy)}")
        setup = node_setup(manifest, header.me, header.seed, header.contact)
        node = Node(setup)
        opener = Opener(_TrustingVerifier(), header.swarm, MessageCodec(setup.rules.messages, header.stage))
        count, divergences = 0, []
        for frame in frames:
            entry = msgspec.msgpack.decode(frame, type=JournalEntry)
            effects = node.handle(entry.now, _unpack(entry.event, opener))
            if effects_digest(effects) != entry.effects:
                divergences.append(Divergence(count, entry.now, type(entry.event).__name__))
            count += 1
    except StopIteration, msgspec.DecodeError:
        raise ConfigError(f"{path} is not a journal, or is from another version") from None
    return count, divergences


def events(path: Path) -> Iterator[tuple[Seconds, Any]]:
    """Yield the recorded times and inputs. Raise ConfigError if the file is not a journal."""
    frames = _frames(path)
    next(frames, b"")
    try:
        for frame in frames:
            entry = msgspec.msgpack.decode(frame, type=JournalEntry)
            yield entry.now, entry.event
    except msgspec.DecodeError:
        raise ConfigError(f"{path} is not a journal, or is from another version") from None


class _TrustingVerifier:
    """Accepts every signature: messages in a journal were verified on arrival."""

    def verify(self, peer: PeerId, signature: bytes, data: bytes) -> bool:
        return True

    def vouch(self, peer: PeerId, certificate: bytes) -> bool:
        return True


def _unpack(event: Any, opener: Opener) -> Input:
    match event:
        case _Received():
            message = opener.receive(event.raw, event.via)
            assert message is not None
            return inputs.Received(event.via, message)
        case _Signed():
            return inputs.Signed(opener.open_statement(event.raw))
        case _Started():
            return inputs.Started(tuple(map(opener.open_statement, event.contacts)), event.held)
        case _:
            assert isinstance(event, Input)
            return event


def _frames(path: Path) -> Iterator[bytes]:
    with reading(path), path.open("rb") as file:
        while len(head := file.read(_LENGTH.size)) == _LENGTH.size:
            size = _LENGTH.unpack(head)[0]
            data = file.read(min(size, limits.JOURNAL_BYTES_MAX))
            if len(data) < size:
                return  # the last frame of a run that was killed
            yield data
