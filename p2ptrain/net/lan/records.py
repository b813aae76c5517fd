"""A member's record is encrypted, so outsiders learn only that p2ptrain runs here.

    s=<12 nonce> <ChaCha20-Poly1305 of: peer, time, port, IP addresses>

The key is derived from the swarm id, which members and invite holders know. A fresh nonce makes records
unlinkable. Port and addresses are encrypted too: a long-lived port identifies a computer, and a copy with a
forged address would reveal who dials it. An open swarm adds a readable record, so people can ask to join.
"""

import asyncio
import ipaddress
import os
import secrets
from collections.abc import Iterable, Sequence
from datetime import datetime
from typing import Annotated

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from msgspec import Meta, Struct
from zeroconf import DNSQuestionType, Error, ServiceInfo, ServiceStateChange, Zeroconf
from zeroconf.asyncio import AsyncServiceBrowser, AsyncServiceInfo, AsyncZeroconf

from p2ptrain.net.addresses import Address, is_peer_port
from p2ptrain.net.lan.interfaces import Interface
from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import UnreachableError
from p2ptrain.protocol.types import PeerId, Seconds, SwarmId, clean

OPEN_SERVICE = "_p2ptrain-open._tcp.local."
NAME_BYTES = 8

SEARCH_S: Seconds = 3.0
"""Replies take up to 0.5 s on a quiet network, and Wi-Fi loses some (guess)."""

RESOLVE_MS = 1500
SHOWN_MAX = 32
"""More than a person can choose from (guess)."""


class Visible(Struct, frozen=True):
    """The public description of an open swarm."""

    name: str
    task: str


class OpenSwarm(Struct, frozen=True, order=True):
    """An unverified announcement of a nearby swarm. `peer` is its issuer."""

    name: str
    task: str
    swarm: SwarmId
    peer: PeerId
    addresses: tuple[Address, ...]


def describe(visible: Visible, swarm: SwarmId, peer: PeerId, port: int, hosts: Iterable[str]) -> ServiceInfo:
    """Return the readable record of a swarm."""
    return ServiceInfo(
        OPEN_SERVICE,
        f"{secrets.token_hex(NAME_BYTES)}.{OPEN_SERVICE}",
        port=port,
        properties={
            "n": visible.name.encode()[:200],
            "t": visible.task.encode()[:200],
            "k": peer,
            "s": swarm,
        },
        server=f"{secrets.token_hex(NAME_BYTES)}.local.",
        parsed_addresses=list(hosts)[: limits.ADDRESSES_MAX],
    )


def groups(interfaces: Sequence[Interface]) -> list[str]:
    """Return one address per interface for zeroconf. IPv4 carries the records of both families."""
    return [one.addresses[0] for one in interfaces]


async def search(interfaces: Sequence[Interface], seconds: Seconds = SEARCH_S) -> list[OpenSwarm]:
    """Find the open swarms on the local networks. Raises UnreachableError if they cannot be searched."""
    names: dict[str, None] = {}

    def heard(zeroconf: Zeroconf, service_type: str, name: str, state_change: ServiceStateChange) -> None:
        if state_change is not ServiceStateChange.Removed and len(names) < SHOWN_MAX:
            names[name] = None

    try:
        async with AsyncZeroconf(interfaces=groups(interfaces)) as network:
            browser = AsyncServiceBrowser(
                network.zeroconf, OPEN_SERVICE, handlers=[heard], question_type=DNSQuestionType.QM
            )
            await asyncio.sleep(seconds)
            await browser.async_cancel()
            found = await asyncio.gather(*(_resolve(network.zeroconf, name) for name in names))
    except (OSError, Error, RuntimeError) as error:
        raise UnreachableError(
            f"the local network cannot be searched: {error}", "join by invite: p2ptrain join INVITE"
        ) from None
    unique = {(one.swarm, one.peer): one for info in found if info and (one := _read(info, interfaces))}
    return sorted(unique.values())


async def _resolve(network: Zeroconf, name: str) -> AsyncServiceInfo | None:
    """Resolve a record. Return None if its name is invalid or there is no reply."""
    try:
        info = AsyncServiceInfo(OPEN_SERVICE, name)
        return info if await info.async_request(network, RESOLVE_MS, DNSQuestionType.QM) else None
    except Error:
        return None


def _read(info: ServiceInfo, interfaces: Sequence[Interface]) -> OpenSwarm | None:
    properties = info.properties
    peer, swarm = properties.get(b"k") or b"", properties.get(b"s") or b""
    port = info.port or 0
    hosts = [host.partition("%")[0] for host in info.parsed_addresses()][: limits.ADDRESSES_MAX]
    here = tuple(Address(host, port) for host in hosts if any(one.reaches(host) for one in interfaces))
    if len(peer) != 32 or len(swarm) != 32 or not is_peer_port(port) or not here:
        return None
    name, task = ((properties.get(key) or b"").decode(errors="replace") for key in (b"n", b"t"))
    return OpenSwarm(clean(name) or "without a name", clean(task), SwarmId(swarm), PeerId(peer), here)


DOMAIN = b"p2ptrain-lan-v1"
KEY = b"s="
NONCE_BYTES = 12

TEXT_BYTES_MAX = 256
"""One length-prefixed TXT string. Eight IPv6 addresses take 225 bytes."""

AGE_MAX_S: Seconds = 25 * 3600.0
"""Records are renewed hourly; a dual-boot PC's clock is off by its time zone. Older ones are replays."""

_Host = Annotated[bytes, Meta(min_length=4, max_length=16)]


class _RecordContent(Struct, frozen=True, array_like=True):
    peer: Annotated[bytes, Meta(min_length=32, max_length=32)]
    made: int
    port: Annotated[int, Meta(ge=1, le=65535)]
    hosts: Annotated[tuple[_Host, ...], Meta(max_length=limits.ADDRESSES_MAX)]


class MemberRecord(Struct, frozen=True):
    """A member's announced addresses. Only a hint, since any member can forge it."""

    peer: PeerId
    addresses: tuple[Address, ...]


class RecordCipher:
    """Encrypts and decrypts the records of one swarm."""

    def __init__(self, swarm: SwarmId) -> None:
        key = HKDF(algorithm=SHA256(), length=32, salt=None, info=DOMAIN).derive(swarm)
        self._cipher = ChaCha20Poly1305(key)

    def seal(self, peer: PeerId, port: int, hosts: Iterable[str], now: datetime) -> bytes:
        """Return the content of a TXT record with the first eight addresses."""
        packed = tuple(ipaddress.ip_address(host).packed for host in hosts)[: limits.ADDRESSES_MAX]
        content = msgspec.msgpack.encode(_RecordContent(peer, int(now.timestamp()), port, packed))
        nonce = os.urandom(NONCE_BYTES)
        text = KEY + nonce + self._cipher.encrypt(nonce, content, DOMAIN)
        return bytes([len(text)]) + text

    def open(self, text: bytes, now: datetime) -> MemberRecord | None:
        """Decrypt a TXT record. Return None if it is foreign, too old or malformed."""
        start = 1 + len(KEY)
        if not start + NONCE_BYTES < len(text) <= TEXT_BYTES_MAX:
            return None
        if text[0] != len(text) - 1 or text[1:start] != KEY:
            return None
        nonce, sealed = text[start : start + NONCE_BYTES], text[start + NONCE_BYTES :]
        try:
            content = msgspec.msgpack.decode(self._cipher.decrypt(nonce, sealed, DOMAIN), type=_RecordContent)
            hosts = [str(ipaddress.ip_address(host)) for host in content.hosts]
        except (InvalidTag, ValueError):  # msgspec and ipaddress raise ValueError too
            return None
        if abs(now.timestamp() - content.made) > AGE_MAX_S or not is_peer_port(content.port):
            return None
        return MemberRecord(PeerId(content.peer), tuple(Address(host, content.port) for host in hosts))
