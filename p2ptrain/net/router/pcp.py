"""PCP (RFC 6887) and its predecessor NAT-PMP (RFC 6886), which Apple's and many other routers use."""

import asyncio
import hashlib
import ipaddress
import struct
from collections.abc import Callable
from typing import Any

from p2ptrain.net.addresses import Address, plain_host
from p2ptrain.net.router.gateway import (
    LEASE_S,
    OFFLINE,
    Gateway,
    MappingError,
    PortMapping,
    RouterTimeoutError,
)
from p2ptrain.protocol.rate_limit import backoff
from p2ptrain.protocol.types import Seconds

PORT = 5351
NAT_PMP_VERSION = 0
REPLY_BIT = 0x80
ADDRESS, MAP_TCP = 0, 2

_NAT_PMP_REQUEST = struct.Struct("!BBHHHI")
_ADDRESS_REPLY = struct.Struct("!BBHI4s")
_MAP_REPLY = struct.Struct("!BBHIHHI")

_NAT_PMP_RESULTS = {
    1: "unsupported version",
    2: "not allowed",
    3: OFFLINE,
    4: "the router is out of resources",
    5: "it cannot open ports",
}

DOMAIN = b"p2ptrain-pcp-v1\0"

VERSION = 2

ANNOUNCE, MAP = 0, 1
TCP = 6
NONCE_BYTES = 12
ANY_ADDRESS = {4: "::ffff:0:0", 6: "::"}
"""Means that any external address will do (RFC 6887 11.1)."""

REPLY_BYTES_MAX = 1100
"""RFC 6887 7."""

_REQUEST = struct.Struct("!BBHI16s")
_REPLY = struct.Struct("!BBBBII12x")
_MAP = struct.Struct("!12sB3xHH16s")

_UNSUPPORTED_VERSION, _UNSUPPORTED_OPCODE = 1, 4
_RESULTS = {
    1: "unsupported version",
    2: "not allowed",
    3: "malformed request",
    4: "it cannot open ports",
    5: "unsupported option",
    6: "malformed option",
    7: OFFLINE,
    8: "the router is out of resources",
    9: "unsupported protocol",
    10: "this computer has too many ports open",
    11: "the port is taken",
    12: "another router is in between",
    13: "too many peers",
}

TIMEOUT_S: Seconds = 3.0
"""Timeout for a UDP request. Routers reply in 24 to 90 ms (measured)."""

SECOND_TRY_S: Seconds = 0.25
"""First retransmission delay, which then doubles (RFC 6886 3.1)."""


class NatPmp:
    """The `MappingProtocol` for NAT-PMP."""

    name = "NAT-PMP"

    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway

    async def probe(self) -> None:
        await self._external_address()

    async def open(self, port: int, wanted: int) -> PortMapping:
        host = await self._external_address()
        external, lease_s = await self._map(port, wanted, LEASE_S)
        return PortMapping(Address(host, external), lease_s)

    async def close(self, port: int, external: int) -> None:
        await self._map(port, 0, 0)

    async def _external_address(self) -> str:
        return await ask(self._gateway, bytes((NAT_PMP_VERSION, ADDRESS)), read_address)

    async def _map(self, port: int, wanted: int, lease_s: int) -> tuple[int, int]:
        request = _NAT_PMP_REQUEST.pack(NAT_PMP_VERSION, MAP_TCP, 0, port, wanted, lease_s)
        return await ask(self._gateway, request, lambda data: nat_pmp_read_map(data, port))


def read_address(data: bytes) -> str | None:
    """Parse the external IP address. Returns None for unrelated data; a refusal raises MappingError."""
    if not _is_reply(data, ADDRESS, _ADDRESS_REPLY.size):
        return None
    return str(ipaddress.IPv4Address(_ADDRESS_REPLY.unpack(data)[4]))


def nat_pmp_read_map(data: bytes, port: int) -> tuple[int, int] | None:
    """Parse the external port and the lease in seconds, like `read_address`."""
    if not _is_reply(data, MAP_TCP, _MAP_REPLY.size):
        return None
    *_, its_port, external, lease_s = _MAP_REPLY.unpack(data)
    return (external, lease_s) if its_port == port else None


def _is_reply(data: bytes, opcode: int, size: int) -> bool:
    """Return whether this is the expected reply. An error reply may be shorter than `size`."""
    if len(data) < 4 or not data[1] & REPLY_BIT:
        return False
    if data[0] != NAT_PMP_VERSION:  # a PCP-only router replies in its own format (RFC 6887 9)
        raise MappingError(_NAT_PMP_RESULTS[1])
    if data[1] != REPLY_BIT | opcode:
        return False
    result = int.from_bytes(data[2:4], "big")
    if result:
        raise MappingError(_NAT_PMP_RESULTS.get(result, f"error {result}"))
    return len(data) == size


class Pcp:
    """The `MappingProtocol` for PCP.

    `secret` must survive restarts: only the same nonce can reclaim a port during its lease (RFC 6887 11.3).
    """

    name = "PCP"

    def __init__(self, gateway: Gateway, secret: bytes) -> None:
        self._gateway = gateway
        self._nonce = hashlib.sha256(DOMAIN + secret).digest()[:NONCE_BYTES]

    async def probe(self) -> None:
        await ask(self._gateway, self._head(ANNOUNCE, 0), read_announce)

    async def open(self, port: int, wanted: int) -> PortMapping:
        return await self._map(port, wanted, LEASE_S)

    async def close(self, port: int, external: int) -> None:
        await self._map(port, 0, 0)

    async def _map(self, port: int, wanted: int, lease_s: int) -> PortMapping:
        body = _MAP.pack(self._nonce, TCP, port, wanted, _packed(ANY_ADDRESS[self._gateway.version]))
        request = self._head(MAP, lease_s) + body
        return await ask(self._gateway, request, lambda data: read_map(data, self._nonce, port))

    def _head(self, opcode: int, lease_s: int) -> bytes:
        return _REQUEST.pack(VERSION, opcode, 0, lease_s, _packed(self._gateway.own))


def _packed(host: str) -> bytes:
    """Encode an IP address in 16 bytes (RFC 6887 5)."""
    return ipaddress.IPv6Address(host if ":" in host else f"::ffff:{host}").packed


def read_announce(data: bytes) -> bool | None:
    """Parse the reply to a probe. Returns None for unrelated data; a refusal raises MappingError."""
    lease_s = _read_head(data, ANNOUNCE, (0, _UNSUPPORTED_OPCODE))
    return None if lease_s is None else True


def read_map(data: bytes, nonce: bytes, port: int) -> PortMapping | None:
    """Parse the reply to a mapping request, like `read_announce`."""
    if len(data) >= _REPLY.size + _MAP.size:
        its_nonce, protocol, its_port, external, host = _MAP.unpack_from(data, _REPLY.size)
        if (its_nonce, protocol, its_port) != (nonce, TCP, port):
            return None
    elif len(data) >= 4 and data[3] == 0:
        return None  # a success that names no mapping
    lease_s = _read_head(data, MAP, (0,))
    if lease_s is None:
        return None
    return PortMapping(Address(plain_host(str(ipaddress.IPv6Address(host))), external), lease_s)


def _read_head(data: bytes, opcode: int, good: tuple[int, ...]) -> int | None:
    """Return the lease, or None for unrelated data."""
    if len(data) > REPLY_BYTES_MAX or len(data) < 4 or not data[1] & REPLY_BIT:
        return None
    if data[0] != VERSION:  # a NAT-PMP-only router replies in its own format (RFC 6887 9)
        raise MappingError(_RESULTS[_UNSUPPORTED_VERSION])
    if len(data) < _REPLY.size:
        return None
    _, its_opcode, _, result, lease_s, _ = _REPLY.unpack_from(data)
    if its_opcode != REPLY_BIT | opcode:
        return None
    if result not in good:
        raise MappingError(_RESULTS.get(result, f"error {result}"))
    return int(lease_s)


class _ReplyListener(asyncio.DatagramProtocol):
    """Waits for the datagram that answers a request."""

    def __init__(self, read: Callable[[bytes], Any]) -> None:
        self._read = read
        self.reply: asyncio.Future[Any] = asyncio.get_running_loop().create_future()

    def datagram_received(self, data: bytes, addr: Any) -> None:
        if self.reply.done():
            return
        try:
            reply = self._read(data)
        except MappingError as error:
            self.reply.set_exception(error)
            return
        if reply is not None:
            self.reply.set_result(reply)

    def error_received(self, exc: Exception) -> None:
        if not self.reply.done():
            self.reply.set_exception(MappingError("refused"))


async def ask[T](gateway: Gateway, request: bytes, read: Callable[[bytes], T | None]) -> T:
    """Send a UDP request to the gateway, with retries. The kernel drops datagrams from other hosts.

    `read` parses a reply, and returns None for a datagram that does not answer this request.

    Raises:
        MappingError: there was no reply, or `read` raised it.
    """
    loop = asyncio.get_running_loop()
    try:
        transport, listener = await loop.create_datagram_endpoint(
            lambda: _ReplyListener(read), local_addr=(gateway.own, 0), remote_addr=(gateway.host, PORT)
        )
    except OSError as error:
        raise MappingError(f"not sent: {error.strerror or error}") from None
    retries = 0
    try:
        async with asyncio.timeout(TIMEOUT_S):
            while not listener.reply.done():
                transport.sendto(request)
                await asyncio.wait([listener.reply], timeout=backoff(retries, SECOND_TRY_S, TIMEOUT_S))
                retries += 1
            return await listener.reply  # type: ignore[no-any-return]
    except TimeoutError:
        raise RouterTimeoutError from None
    finally:
        transport.close()
        listener.reply.cancel()
