"""The messages of a call: msgpack arrays whose fields may only be appended.

GET  /v1/relay           a reservation: a WebSocket that receives `IncomingCall` and returns `CallReply`
POST /v1/relay/{peer}    `CallRequest` -> `CallAccepted`; 403 declined, 404 unknown, 503 full, 504 timeout
"""

import contextlib
import ipaddress
from collections.abc import Iterable
from typing import Annotated, Final, TypeVar

import msgspec
from msgspec import Meta, Struct

from p2ptrain.net.addresses import PORT_MIN, Address, AddressFilter, is_public, parse_address
from p2ptrain.net.channel.preamble import TOKEN_BYTES
from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import Offence, RemoteProtocolError
from p2ptrain.protocol.types import Seconds

RELAY_PATH = "/v1/relay"

REVERSE: Final = "reverse"
PUNCH: Final = "punch"
RELAY: Final = "relay"
"""The routes a caller can request."""

CALL_S: Seconds = 3.0
"""Timeout for the callee's reply, which it sends before dialling (guess)."""

CALL_BYTES_MAX = 1024
"""Eight addresses are 520 bytes; the rest is for fields of newer versions."""

Text = Annotated[str, Meta(max_length=limits.NAME_CHARS_MAX)]
Token = Annotated[bytes, Meta(min_length=TOKEN_BYTES, max_length=TOKEN_BYTES)]
Addresses = Annotated[
    tuple[Annotated[str, Meta(max_length=limits.ADDRESS_CHARS_MAX)], ...],
    Meta(max_length=limits.ADDRESSES_MAX),
]


class CallRequest(Struct, frozen=True, array_like=True):
    """A caller's request.

    Attributes:
        way: the route. Newer versions may send unknown ones.
        token: identifies the connection; for a relay session, the recipient's end of it.
        addresses: the caller's addresses, for dialling or hole punching.
    """

    way: Text
    token: Token
    addresses: Addresses = ()


class IncomingCall(Struct, frozen=True, array_like=True):
    """A forwarded request. `number` counts the calls of one reservation."""

    number: Annotated[int, Meta(ge=0, le=1 << 53)]
    caller: Annotated[bytes, Meta(min_length=32, max_length=32)]
    ask: CallRequest


class CallReply(Struct, frozen=True, array_like=True):
    """The callee's reply, with its addresses for hole punching."""

    number: Annotated[int, Meta(ge=0, le=1 << 53)]
    agreed: bool
    addresses: Addresses = ()


class CallAccepted(Struct, frozen=True, array_like=True):
    """The acceptance as forwarded to the caller."""

    addresses: Addresses = ()


T = TypeVar("T", CallRequest, IncomingCall, CallReply, CallAccepted)


def decode(data: bytes, type_: type[T]) -> T:
    """Decode a message. Raises RemoteProtocolError if it is malformed."""
    try:
        return msgspec.msgpack.decode(data, type=type_)
    except (msgspec.DecodeError, UnicodeDecodeError):
        raise RemoteProtocolError(Offence.MALFORMED, f"malformed {type_.__name__}") from None


def usable(texts: Iterable[str], allow: AddressFilter) -> list[Address]:
    """Return the addresses that a call may make this node dial.

    Private addresses are excluded: a local peer needs no call, and a remote one could reach this network's
    printers and cameras. Loopback addresses pass if `allow` permits them.
    """
    found: dict[Address, None] = {}
    for text in texts:
        with contextlib.suppress(ValueError):
            address = parse_address(text)
            if address.port < PORT_MIN:
                continue  # a call begins without TLS
            if allow(address) and (is_public(address.host) or ipaddress.ip_address(address.host).is_loopback):
                found[address] = None
    return list(found)
