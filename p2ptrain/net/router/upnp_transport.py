"""SSDP: the search by UDP for the URLs at which a router describes its UPnP services.

HTTP as routers speak it. Strict clients refuse their wrong lengths and broken header lines.

Every request goes to the default gateway, whatever host a URL names: routers name themselves by other
addresses and by names, and no answer may send this computer elsewhere.

XML from routers, read with bounds: no document types, so no entities that could grow or reach out.
"""

import asyncio
import re
import socket
from collections.abc import AsyncGenerator, Iterator, Mapping
from typing import Any
from xml.parsers import expat

from msgspec import Struct

from p2ptrain.net.addresses import Address, plain_host
from p2ptrain.net.router.gateway import Gateway
from p2ptrain.protocol import limits
from p2ptrain.protocol.types import Seconds

XML_BYTES_MAX = 128 * limits.KIB
"""miniupnpd describes its router in 4 KiB; some routers name ten services more (guess)."""

ELEMENTS_MAX = 2000
DEPTH_MAX = 32
"""Descriptions have 100 elements, 10 deep."""


class Element(Struct):
    """One element. tag: without its name space. text: all of it, without the children's."""

    tag: str
    text: str
    children: list["Element"]

    def all(self, tag: str) -> Iterator["Element"]:
        """Find elements within this one, in order."""
        for child in self.children:
            if child.tag == tag:
                yield child
            yield from child.all(tag)

    def first(self, tag: str) -> str:
        """Return the text of the first such element within this one; empty: none, or nothing in it."""
        return next((one.text.strip() for one in self.all(tag)), "")


class _Reader:
    def __init__(self) -> None:
        self.top = Element("", "", [])
        self._open = [self.top]
        self._count = 0

    @property
    def is_done(self) -> bool:
        return bool(self.top.children) and len(self._open) == 1

    def start(self, name: str, _: dict[str, str]) -> None:
        self._count += 1
        if self._count > ELEMENTS_MAX or len(self._open) > DEPTH_MAX:
            raise ValueError("too much XML")
        element = Element(name.rpartition(":")[2], "", [])
        self._open[-1].children.append(element)
        self._open.append(element)

    def end(self, _: str) -> None:
        self._open.pop()

    def text(self, text: str) -> None:
        self._open[-1].text += text

    def refuse(self, *_: object) -> None:
        raise ValueError("XML with a document type")


def read_xml(data: bytes) -> Element:
    """Read a document; what is returned holds its root.

    Raises:
        ValueError: it is none, or larger than a router's.
    """
    if len(data) > XML_BYTES_MAX:
        raise ValueError("too much XML")
    reader = _Reader()
    parser = expat.ParserCreate("utf-8")
    parser.buffer_text = True
    parser.StartElementHandler = reader.start
    parser.EndElementHandler = reader.end
    parser.CharacterDataHandler = reader.text
    parser.StartDoctypeDeclHandler = reader.refuse
    try:
        parser.Parse(_repaired(data), True)
    except expat.ExpatError as error:
        if not reader.is_done:  # what follows the document is left of the router's buffer
            raise ValueError(f"no XML: {error}") from None
    return reader.top


def _repaired(data: bytes) -> bytes:
    """Mend what routers write: blank lines first, names in Latin-1 or with a bare `&`, control codes."""
    text = re.sub(r"[\x00-\x08\x0b\x0c\x0e-\x1f]", "", data.decode("utf-8-sig", "replace")).lstrip()
    return re.sub(r"&(?!(?:amp|lt|gt|quot|apos|#[0-9]+|#x[0-9a-fA-F]+);)", "&amp;", text).encode()


URL_CHARS_MAX = 512
ANSWER_BYTES_MAX = XML_BYTES_MAX + 8 * limits.KIB

_URL = re.compile(r"(?i:http)://(?:[\w.-]+|\[[\w:%.]+\])(?::([0-9]{1,5}))?(/[!-~]*)?", re.ASCII)
_STATUS = re.compile(rb"\s*HTTP/1\.[01] +([0-9]{3})", re.IGNORECASE)
_END_OF_HEAD = re.compile(rb"\r?\n\r?\n")
_END_OF_XML = re.compile(rb"</(?:[\w-]+:)?(?:root|Envelope)>[\s\0]*\Z")
_CHUNK = re.compile(rb"(?:\r?\n)?([0-9a-fA-F]{1,8})[^\n]{0,100}\n")


def split_url(url: str) -> tuple[int, str] | None:
    """Return port and path; None: it is no plain HTTP URL."""
    match = _URL.fullmatch(url) if len(url) <= URL_CHARS_MAX else None
    port = int(match[1] or 80) if match else 0
    return (port, match[2] or "/") if match and 0 < port < 65536 else None


def read_response(data: bytes) -> tuple[int, dict[str, str], bytes]:
    """Return status (0: none), headers by lower-case name, and as much of the body as is there."""
    head, *rest = _END_OF_HEAD.split(data, maxsplit=1)
    status, body = _STATUS.match(head), b"".join(rest)
    lines = (line.partition(":") for line in head.decode("latin-1").split("\n")[1:])
    headers = {name.strip().lower(): value.strip() for name, _, value in lines}
    if headers.get("transfer-encoding", "").lower() == "chunked":
        body = _join_chunks(body)
    return int(status[1]) if status else 0, headers, body


async def request(
    gateway: Gateway, method: str, url: str, headers: Mapping[str, str], data: bytes
) -> tuple[int, bytes]:
    """Return status and body. The caller bounds the time.

    Raises:
        OSError: no connection, or no answer before its end.
        ValueError: a bad URL, or too long an answer.
    """
    place = split_url(url)
    if place is None:
        raise ValueError("it names no plain HTTP address")
    port, path = place
    fields = {"Host": Address(plain_host(gateway.host), port), "Connection": "close", **headers}
    lines = [f"{method} {path} HTTP/1.1", *(f"{name}: {value}" for name, value in fields.items())]
    lines += [f"Content-Length: {len(data)}"] if data else []
    reader, writer = await asyncio.open_connection(gateway.host, port, local_addr=(gateway.own, 0))
    try:
        writer.write("\r\n".join((*lines, "", "")).encode() + data)  # some routers read only once
        answer = b""
        while not _is_whole(answer) and (piece := await reader.read(ANSWER_BYTES_MAX)):
            answer += piece
            if len(answer) > ANSWER_BYTES_MAX:
                raise ValueError("it says too much")
    finally:
        writer.close()
    if not answer:
        raise ConnectionError("it hung up")
    status, _, body = read_response(answer)
    return status, body


def _is_whole(answer: bytes) -> bool:
    """Some routers keep the connection open, and their Content-Length is wrong: the document tells."""
    status, headers, body = read_response(answer)
    if status not in (0, 200, 500) or headers.get("content-length") == "0":
        return True
    return _END_OF_XML.search(body[-100:]) is not None


def _join_chunks(data: bytes) -> bytes:
    chunks, at = [], 0
    while (size := _CHUNK.match(data, at)) and (count := int(size[1], 16)):
        at = size.end() + count
        chunks.append(data[size.end() : at])
    return b"".join(chunks)


GROUPS = {4: "239.255.255.250", 6: "ff02::c"}
PORT = 1900

DEVICES = (
    "urn:schemas-upnp-org:device:InternetGatewayDevice:1",
    "urn:schemas-upnp-org:device:InternetGatewayDevice:2",
)
WIDER = (
    "urn:schemas-upnp-org:service:WANIPConnection:1",
    "urn:schemas-upnp-org:service:WANPPPConnection:1",
    "upnp:rootdevice",
    "ssdp:all",
)
"""Some routers answer only to one of these; so does every TV set."""

ROUNDS = (DEVICES, (*DEVICES, *WIDER), DEVICES)
ROUND_S: Seconds = 1.0
"""Datagrams get lost on Wi-Fi, and a device may take so long (`MX`)."""

FOUND_BYTES_MAX = 2 * limits.KIB
"""An answer has ten lines (guess)."""

LOCATIONS_MAX = 8
"""From the gateway's address, and as many from all others. A router has one for each root device (guess)."""


class _Listener(asyncio.DatagramProtocol):
    def __init__(self, gateway: Gateway) -> None:
        self.found: asyncio.Queue[str] = asyncio.Queue()
        self._gateway = plain_host(gateway.host)
        self._seen: dict[bool, set[str]] = {True: set(), False: set()}

    def datagram_received(self, data: bytes, addr: Any) -> None:
        from_gateway = plain_host(addr[0]) == self._gateway
        location, seen = read_location(data, from_gateway=from_gateway), self._seen[from_gateway]
        if location and location not in seen and len(seen) < LOCATIONS_MAX:
            seen.add(location)
            self.found.put_nowait(location)

    def error_received(self, exc: Exception) -> None:
        """One of several ways to ask is closed."""


def read_location(data: bytes, *, from_gateway: bool) -> str:
    """Return the URL in an answer; empty: none. From another address only a router's answer counts."""
    if len(data) > FOUND_BYTES_MAX:
        return ""
    status, headers, _ = read_response(data)
    kind, url = headers.get("st", "").lower(), headers.get("location", "")
    is_router = from_gateway or "internetgatewaydevice" in kind or ":service:wan" in kind
    return url if status == 200 and is_router and split_url(url) else ""


async def locations(gateway: Gateway) -> AsyncGenerator[str, None]:
    """Yield each URL as it is found.

    Raises:
        OSError: this computer cannot search.
    """
    loop, group = asyncio.get_running_loop(), GROUPS[gateway.version]
    with socket.socket(socket.AF_INET if gateway.version == 4 else socket.AF_INET6, socket.SOCK_DGRAM) as one:
        targets = _prepare(one, gateway)
        transport, listener = await loop.create_datagram_endpoint(lambda: _Listener(gateway), sock=one)
        try:
            for kinds in ROUNDS:
                for target in targets:
                    for kind in kinds:
                        transport.sendto(_question(group, kind), target)
                while location := await _next(listener.found):
                    yield location
        finally:
            transport.close()


def _prepare(one: socket.socket, gateway: Gateway) -> list[tuple[Any, ...]]:
    """Bind to the interface that leads to the gateway; return the addresses of group and gateway."""
    one.setblocking(False)
    one.bind((gateway.own, 0))
    hosts = GROUPS[gateway.version], plain_host(gateway.host)
    if gateway.version == 4:
        one.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, socket.inet_aton(gateway.own))
        one.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_TTL, 2)
        return [(host, PORT) for host in hosts]
    name = gateway.host.partition("%")[2] or "0"
    scope = int(name) if name.isdecimal() else socket.if_nametoindex(name)
    return [(host, PORT, 0, scope) for host in hosts]


async def _next(found: asyncio.Queue[str]) -> str:
    try:
        async with asyncio.timeout(ROUND_S):
            return await found.get()
    except TimeoutError:
        return ""


def _question(group: str, kind: str) -> bytes:
    lines = "M-SEARCH * HTTP/1.1", f"HOST: {Address(group, PORT)}", 'MAN: "ssdp:discover"', "MX: 1"
    return "\r\n".join((*lines, f"ST: {kind}", "", "")).encode()
