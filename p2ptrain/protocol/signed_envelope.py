"""Signed envelopes: where outgoing messages are signed, and incoming ones are verified and decoded.

    P2 | version | kind | sender 32 | signature 64 | boot u64 | sequence u64 | message

The signature covers a domain string, the swarm id, version, kind, sender and everything after the signature.
It is checked against the bytes as received, never a re-encoding. `boot` increases each time the sender
starts, and `sequence` with each message.

From a swarm's second stage on, messages about training have the version 128 + stage. So members in different
stages ignore each other's training, as they do another version's, but still find each other.
"""

import math
import struct
from collections import OrderedDict
from collections.abc import Iterable, Mapping
from enum import Enum
from functools import cache
from typing import Any, Protocol

import msgspec
from msgspec import Struct

from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import LocalProtocolError, Offence, RemoteProtocolError
from p2ptrain.protocol.messages import CARRIES, KINDS, STATEMENTS, STRATEGY_KIND_FIRST, Contact, Message
from p2ptrain.protocol.types import PeerId, SwarmId

VERSION = 1
DOMAIN = b"p2ptrain-msg-v1\0"
_HEAD = struct.Struct(">2sBB32s")
_SIGNATURE_BYTES = 64
_ORDER = struct.Struct(">QQ")
_BODY_AT = _HEAD.size + _SIGNATURE_BYTES
ENVELOPE_BYTES = _BODY_AT + _ORDER.size
"""The size of everything that precedes the message."""


_WINDOW_MASK = (1 << limits.REPLAY_WINDOW) - 1

STAGES_MAX = 127
_OF_EVERY_STAGE = range(3, 14)
"""The kinds of the messages about membership."""

WITHOUT_FLOATS = dict.fromkeys((int, str, bytes, bool, type(None)))


class MessageCodec:
    """Encodes and decodes the core messages, and a strategy's `private` messages in the order given."""

    def __init__(self, private: Iterable[type[Message]] = (), stage: int = 1) -> None:
        self._stage = stage
        types = dict(KINDS)
        types.update(enumerate(private, start=STRATEGY_KIND_FIRST))
        self._kinds: Mapping[type[Message], int] = {type_: kind for kind, type_ in types.items()}
        self._decoders = {kind: msgspec.msgpack.Decoder(type_) for kind, type_ in types.items()}
        self._numeric = {type_: _is_numeric(type_) for type_ in types.values()}
        self._encoder = msgspec.msgpack.Encoder()

    def _version(self, kind: int) -> int:
        return VERSION if self._stage == 1 or kind in _OF_EVERY_STAGE else 128 + self._stage

    def encode(self, message: Message) -> tuple[int, bytes]:
        """Return kind and bytes. Raises LocalProtocolError for an unknown type or a non-finite value."""
        kind = self._kinds.get(type(message))
        if kind is None:
            raise LocalProtocolError(f"{type(message).__name__} is not a message type of this swarm")
        if self._numeric[type(message)] and not all_finite(message):
            raise LocalProtocolError(f"{type(message).__name__} holds a number that is not finite")
        return kind, self._encoder.encode(message)

    def decode(self, kind: int, data: bytes | memoryview) -> Message | None:
        """Return the message, or None for an unknown kind, which may come from a newer version.

        Raises:
            RemoteProtocolError: the message is malformed, or a value is out of range or not finite.
        """
        decoder = self._decoders.get(kind)
        if decoder is None:
            return None
        try:
            message = decoder.decode(data)
        except msgspec.ValidationError as error:
            raise RemoteProtocolError(Offence.OUT_OF_RANGE, str(error)) from None
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise RemoteProtocolError(Offence.MALFORMED, str(error)) from None
        if self._numeric[type(message)] and not all_finite(message):
            raise RemoteProtocolError(Offence.OUT_OF_RANGE, "a number is not finite")
        return message


@cache
def _is_numeric(type_: type[Message]) -> bool:
    return holds_floats(msgspec.inspect.type_info(type_))


def holds_floats(type_: Any) -> bool:
    """Return whether a type, as described by `msgspec.inspect`, can contain a float."""
    if isinstance(type_, msgspec.inspect.FloatType | msgspec.inspect.AnyType):
        return True
    parts = [getattr(type_, name, None) for name in ("item_type", "key_type", "value_type")]
    parts += getattr(type_, "item_types", ()) or getattr(type_, "types", ())
    parts += [field.type for field in getattr(type_, "fields", ())]
    return any(holds_floats(part) for part in parts if part is not None)


def all_finite(value: Any) -> bool:
    """Return whether every float in a message is finite. msgspec itself accepts NaN."""
    if isinstance(value, msgspec.Struct):
        value = msgspec.structs.astuple(value)
    elif isinstance(value, dict):
        value = value.values()
    for item in value:
        kind = type(item)
        if kind is float:
            if not math.isfinite(item):
                return False
        elif kind not in WITHOUT_FLOATS and not isinstance(item, Enum) and not all_finite(item):
            return False
    return True


class Verified[M: Message](Struct, frozen=True, gc=False):
    """A message whose signature, structure and values have been checked.

    raw: the envelope as received, for forwarding.
    carried: the statements that it contains, also verified.
    """

    sender: PeerId
    boot: int
    sequence: int
    message: M
    raw: bytes
    carried: tuple[Verified[Any], ...] = ()


StatementCache = OrderedDict[bytes, Verified[Message]]
"""A cache of verified statements, keyed by their bytes."""


class Signer(Protocol):
    """Holds a private key."""

    peer: PeerId

    def sign(self, data: bytes) -> bytes:
        """Return a 64-byte signature."""


class Verifier(Protocol):
    """Checks signatures and membership certificates."""

    def verify(self, peer: PeerId, signature: bytes, data: bytes) -> bool:
        """Return whether the peer signed the data."""

    def vouch(self, peer: PeerId, certificate: bytes) -> bool:
        """Return whether the certificate currently proves the peer's membership of this swarm."""


class Sealer:
    """Signs this node's messages."""

    def __init__(self, signer: Signer, swarm: SwarmId, codec: MessageCodec, boot: int) -> None:
        self.peer = signer.peer
        self._signer = signer
        self._domain = DOMAIN + swarm
        self._codec = codec
        self._boot = boot
        self._sequence = 0

    def seal(self, message: Message) -> Verified[Message]:
        """Sign a message; the result's `raw` goes on the wire."""
        kind, data = self._codec.encode(message)
        self._sequence += 1
        head = _HEAD.pack(b"P2", self._codec._version(kind), kind, self.peer)
        body = _ORDER.pack(self._boot, self._sequence) + data
        signature = self._signer.sign(self._domain + head[2:] + body)
        return Verified(self.peer, self._boot, self._sequence, message, head + signature + body)


class Opener:
    """Verifies incoming envelopes. Every message passes through here before it reaches the node.

    Simulated nodes may share the `opened` cache, since a statement's meaning depends only on its bytes.

    checked: the number of signatures verified so far. Each takes about 0.1 ms.
    """

    def __init__(
        self, verifier: Verifier, swarm: SwarmId, codec: MessageCodec, opened: StatementCache | None = None
    ) -> None:
        self._verifier = verifier
        self._domain = DOMAIN + swarm
        self._codec = codec
        self._replays = ReplayGuard()
        self.checked = 0
        self._opened: StatementCache = OrderedDict() if opened is None else opened

    def receive(self, raw: bytes, via: PeerId) -> Verified[Message] | None:
        """Verify a message from a connected peer. Return None if only a newer version could read it.

        Raises:
            RemoteProtocolError: the message is invalid, which counts against that peer.
        """
        verified = self._open(raw)
        if verified is None:
            return None
        boot, sequence, message = verified.boot, verified.sequence, verified.message
        if verified.sender != via:
            raise RemoteProtocolError(Offence.FORGED, "sent in another peer's name")
        if type(message) in STATEMENTS:
            raise RemoteProtocolError(Offence.MALFORMED, "a statement outside a container message")
        if not self._replays.fresh(via, boot, sequence):
            raise RemoteProtocolError(Offence.REPLAYED, f"{boot}/{sequence}")
        return Verified(via, boot, sequence, message, raw, self.open_carried(message))

    def open_carried(self, message: Message) -> tuple[Verified[Any], ...]:
        """Verify a message's statements. Raises RemoteProtocolError if one is invalid or misplaced."""
        kind = CARRIES.get(type(message), message.carries)
        if kind is None:
            return ()
        raws: tuple[bytes, ...] = message.carried  # type: ignore[attr-defined]
        carried: tuple[Any, ...] = tuple(map(self._opened.get, raws))
        if not all(carried):
            opened = [known or self._open_carried(raw) for known, raw in zip(carried, raws, strict=True)]
            carried = tuple(filter(None, opened))
        for statement in carried:
            if type(statement.message) is not kind:
                raise RemoteProtocolError(Offence.MALFORMED, "carries a statement of the wrong kind")
        return carried

    def open_statement(self, raw: bytes) -> Verified[Message]:
        """Verify a forwarded statement, unless it is already cached."""
        known = self._opened.get(raw)
        if known is not None:
            return known
        verified = self._open(raw)
        if verified is None or not (type(verified.message) in STATEMENTS or verified.message.is_forwarded):
            raise RemoteProtocolError(Offence.MALFORMED, "carries something that is not a statement")
        if isinstance(verified.message, Contact) and not self._verifier.vouch(
            verified.sender, verified.message.certificate
        ):
            raise RemoteProtocolError(Offence.FOREIGN, "a contact without membership")
        remember(self._opened, verified)
        return verified

    def _open_carried(self, raw: bytes) -> Verified[Message] | None:
        """Verify a carried statement. Return None for a contact whose certificate is not accepted.

        It may have expired or belong to a peer that this node refuses. Neither is the forwarder's fault.
        """
        try:
            return self.open_statement(raw)
        except RemoteProtocolError as error:
            if error.offence is Offence.FOREIGN:
                return None
            raise

    def _open(self, raw: bytes) -> Verified[Message] | None:
        if len(raw) > limits.FRAME_BYTES_MAX:
            raise RemoteProtocolError(Offence.OVERSIZED, f"{len(raw)} bytes")
        if len(raw) < ENVELOPE_BYTES:
            raise RemoteProtocolError(Offence.MALFORMED, "shorter than an envelope")
        magic, version, kind, sender = _HEAD.unpack_from(raw)
        if magic != b"P2":
            raise RemoteProtocolError(Offence.MALFORMED, "not a p2ptrain message")
        if version != self._codec._version(kind):
            return None
        peer = PeerId(sender)
        signature = raw[_HEAD.size : _BODY_AT]
        self.checked += 1
        if not self._verifier.verify(peer, signature, self._domain + raw[2 : _HEAD.size] + raw[_BODY_AT:]):
            raise RemoteProtocolError(Offence.FORGED, "the signature does not match")
        message = self._codec.decode(kind, raw[ENVELOPE_BYTES:])
        if message is None:
            return None
        boot, sequence = _ORDER.unpack_from(raw, _BODY_AT)
        return Verified(peer, boot, sequence, message, raw)


def remember(opened: StatementCache, verified: Verified[Message]) -> None:
    """Cache a verified statement, evicting the oldest if the cache is full."""
    opened[verified.raw] = verified
    if len(opened) > limits.OPENED_MAX:
        opened.popitem(last=False)


def sender_of(raw: bytes) -> PeerId:
    """Return an envelope's claimed sender, without verifying it."""
    return PeerId(_HEAD.unpack_from(raw)[3])


class ReplayGuard:
    """Rejects replayed messages, using a sliding window for each sender."""

    def __init__(self) -> None:
        self._windows: dict[PeerId, tuple[int, int, int]] = {}

    def fresh(self, peer: PeerId, boot: int, sequence: int) -> bool:
        """Record a message and return whether it is new."""
        known_boot, top, seen = self._windows.get(peer, (-1, 0, 0))
        if boot < known_boot:
            return False
        if boot > known_boot:
            top, seen = sequence, 1
        elif sequence > top:
            shift = sequence - top
            seen = ((seen << shift) | 1) & _WINDOW_MASK if shift < limits.REPLAY_WINDOW else 1
            top = sequence
        else:
            bit = 1 << (top - sequence) if top - sequence < limits.REPLAY_WINDOW else 0
            if bit == 0 or seen & bit:
                return False
            seen |= bit
        self._windows[peer] = (boot, top, seen)
        if known_boot < 0 and len(self._windows) > limits.SENDERS_MAX:
            del self._windows[next(iter(self._windows))]
        return True
