"""Lenient, size-limited XML, HTTP and SSDP for UPnP.

Routers send wrong lengths, broken headers and invalid XML, which strict clients reject. Document types are
refused, which rules out entity attacks. Every HTTP request goes to the default gateway whatever host its URL
names: routers refer to themselves by other addresses and names, and no reply may redirect this computer.
"""

import asyncio
import re
import socket
from collections.abc import AsyncGenerator, Iterator, Mapping
from typing import Any
from xml.parsers import expat

from msgspec import Struct

from p2ptrain.net.addresses import Address, family_of, plain_host
from p2ptrain.net.router.gateway import Gateway
from p2ptrain.protocol import limits
from p2ptrain.protocol.types import Seconds

XML_BYTES_MAX = 128 * limits.KIB
"""miniupnpd's description takes 4 KiB; some routers list ten more services (guess)."""

ELEMENTS_MAX = 2000
DEPTH_MAX = 32
"""Descriptions have 100 elements, 10 deep."""

URL_CHARS_MAX = 512
REPLY_BYTES_MAX = XML_BYTES_MAX + 8 * limits.KIB

_URL = re.compile(r"(?i:http)://(?:[\w.-]+|\[[\w:%.]+\])(?::([0-9]{1,5}))?(/[!-~]*)?", re.ASCII)
_STATUS = re.compile(rb"\s*HTTP/1\.[01] +([0-9]{3})", re.IGNORECASE)
_END_OF_HEAD = re.compile(rb"\r?\n\r?\n")
_END_OF_XML = re.compile(rb"</(?:[\w-]+:)?(?:root|Envelope)>[\s\0]*\Z")
_CHUNK = re.compile(rb"(?:\r?\n)?([0-9a-fA-F]{1,8})[^\n]{0,100}\n")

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
"""Some routers respond only to one of these, but so does every TV."""

ROUNDS = (DEVICES, (*DEVICES, *WIDER), DEVICES)
ROUND_S: Seconds = 1.0
"""Wi-Fi loses datagrams, and a device may take this long to reply (`MX`)."""

FOUND_BYTES_MAX = 2 * limits.KIB
"""A reply has ten lines (guess)."""

LOCATIONS_MAX = 8
"""Applies to the gateway, and to all other hosts together. A router has one per root device (guess)."""


class Element(Struct):
    """An XML element. `tag` has no namespace, and `text` excludes the children's text."""

    tag: str
    text: str
    children: list[Element]

    def all(self, tag: str) -> Iterator[Element]:
        """Yield the descendants with this tag, in document order."""
        for child in self.children:
            if child.tag == tag:
                yield child
            yield from child.all(tag)

    def first(self, tag: str) -> str:
        """Return the text of the first descendant with this tag, or an empty string."""
        return next((one.text.strip() for one in self.all(tag)), "")


class _XmlBuilder:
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
    """Parse a document into an element that holds its root. Raises ValueError if invalid or too large."""
    if len(data) > XML_BYTES_MAX:
        raise ValueError("too much XML")
    reader = _XmlBuilder()
    parser = expat.ParserCreate("utf-8")
    parser.buffer_text = True
    parser.StartElementHandler = reader.start
    parser.EndElementHandler = reader.end
    parser.CharacterDataHandler = reader.text
    parser.StartDoctypeDeclHandler = reader.refuse
    try:
        parser.Parse(_repaired(data), True)
    except expat.ExpatError as error:
        if not reader.is_done:  # ignore buffer garbage after the document
            raise ValueError(f"invalid XML: {error}") from None
    return reader.top


def _repaired(data: bytes) -> bytes:
    """Repair common faults: leading blank lines, Latin-1 names, a bare `&`, control codes."""
    text = re.sub(r"[\x00-\x08\x0b\x0c\x0e-\x1f]", "", data.decode("utf-8-sig", "replace")).lstrip()
    return re.sub(r"&(?!(?:amp|lt|gt|quot|apos|#[0-9]+|#x[0-9a-fA-F]+);)", "&amp;", text).encode()


def split_url(url: str) -> tuple[int, str] | None:
    """Return port and path, or None if this is not a plain HTTP URL."""
    match = _URL.fullmatch(url) if len(url) <= URL_CHARS_MAX else None
    port = int(match[1] or 80) if match else 0
    return (port, match[2] or "/") if match and 0 < port < 65536 else None


def read_response(data: bytes) -> tuple[int, dict[str, str], bytes]:
    """Return the status (0 if missing), the headers by lower-case name, and the body so far."""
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
    """Send a request and return status and body. The caller sets the timeout.

    Raises:
        OSError: the connection failed or closed without a reply.
        ValueError: the URL is invalid or the reply too long.
    """
    place = split_url(url)
    if place is None:
        raise ValueError("not a plain HTTP address")
    port, path = place
    fields = {"Host": Address(plain_host(gateway.host), port), "Connection": "close", **headers}
    lines = [f"{method} {path} HTTP/1.1", *(f"{name}: {value}" for name, value in fields.items())]
    lines += [f"Content-Length: {len(data)}"] if data else []
    reader, writer = await asyncio.open_connection(gateway.host, port, local_addr=(gateway.own, 0))
    try:
        writer.write("\r\n".join((*lines, "", "")).encode() + data)  # some routers read only once
        reply = b""
        while not _is_complete(reply) and (piece := await reader.read(REPLY_BYTES_MAX)):
            reply += piece
            if len(reply) > REPLY_BYTES_MAX:
                raise ValueError("the reply is too long")
    finally:
        writer.close()
    if not reply:
        raise ConnectionError("it hung up")
    status, _, body = read_response(reply)
    return status, body


def _is_complete(reply: bytes) -> bool:
    """Detect the end from the XML: some routers send a wrong Content-Length and never close."""
    status, headers, body = read_response(reply)
    if status not in (0, 200, 500) or headers.get("content-length") == "0":
        return True
    return _END_OF_XML.search(body[-100:]) is not None


def _join_chunks(data: bytes) -> bytes:
    chunks, at = [], 0
    while (size := _CHUNK.match(data, at)) and (count := int(size[1], 16)):
        at = size.end() + count
        chunks.append(data[size.end() : at])
    return b"".join(chunks)


class _SsdpListener(asyncio.DatagramProtocol):
    """Queues new locations. It ignores errors, because another target may still reply."""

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


def read_location(data: bytes, *, from_gateway: bool) -> str:
    """Return the URL in an SSDP reply, or "". A host other than the gateway must claim to be a router."""
    if len(data) > FOUND_BYTES_MAX:
        return ""
    status, headers, _ = read_response(data)
    kind, url = headers.get("st", "").lower(), headers.get("location", "")
    is_router = from_gateway or "internetgatewaydevice" in kind or ":service:wan" in kind
    return url if status == 200 and is_router and split_url(url) else ""


async def locations(gateway: Gateway) -> AsyncGenerator[str]:
    """Search by SSDP and yield each description URL. Raises OSError if searching is impossible."""
    loop, group = asyncio.get_running_loop(), GROUPS[gateway.version]
    with socket.socket(family_of(gateway.host), socket.SOCK_DGRAM) as one:
        targets = _prepare(one, gateway)
        transport, listener = await loop.create_datagram_endpoint(lambda: _SsdpListener(gateway), sock=one)
        try:
            for kinds in ROUNDS:
                for target in targets:
                    for kind in kinds:
                        transport.sendto(_search_request(group, kind), target)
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


def _search_request(group: str, kind: str) -> bytes:
    lines = "M-SEARCH * HTTP/1.1", f"HOST: {Address(group, PORT)}", 'MAN: "ssdp:discover"', "MX: 1"
    return "\r\n".join((*lines, f"ST: {kind}", "", "")).encode()
