"""Ordered byte streams that one peer offers and one other peer reads, once.

    writer = transport.streams.offer(name, reader, silence_s)
    await writer.write(data); await writer.end()               # or writer.abort("why")

    async with transport.streams.read(peer, name, silence_s) as reader:
        await reader.read_into(buffer); await reader.expect_end()

A stream is a `GET /flow/<name>` over mutual TLS. The reader sets the pace, and both users' bandwidth
limits apply. A reader that arrives before the offer waits. Names need not be secret: to every peer but the
intended reader, the stream appears not to exist.

Each frame starts with a big-endian u32: a payload length of up to `PIECE_BYTES`, 0 for a heartbeat, `END`, or
`ABORT` followed by a frame with the reason.
"""

import asyncio
import math
import struct
from collections import Counter, deque
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from typing import Protocol

import aiohttp
from aiohttp import web

from p2ptrain.net.channel.server import peer_of, request_slot, write_within
from p2ptrain.net.channel.throttle import Throttle
from p2ptrain.net.channel.traffic import Bandwidth, TrafficMeter
from p2ptrain.net.event_loop import loop_time, wait_for_event
from p2ptrain.net.reach.client import CONNECTION_ERRORS, Headers, PendingResponse, explain
from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import (
    LocalProtocolError,
    Offence,
    P2PTrainError,
    RefusedError,
    RemoteProtocolError,
)
from p2ptrain.protocol.rate_limit import backoff
from p2ptrain.protocol.types import PeerId, Seconds, clean, short

PATH = "/flow"

PIECE_BYTES = 256 * limits.KIB
"""asyncio repeatedly copies the remainder of a larger write (measured)."""

BUFFER_BYTES = limits.MIB
"""A writer buffers four pieces, enough to keep a link busy (guess)."""

HEARTBEAT_S: Seconds = 0.5
"""Heartbeat interval of an idle writer (guess)."""

REASON_BYTES_MAX = 256

HEAD = struct.Struct(">I")
END = 0xFFFF_FFFF
ABORT = 0xFFFF_FFFE

RETRY_S: Seconds = 0.2
"""Delay before asking for a stream again. It doubles while the peer is unreachable (guess)."""

NAME = "[0-9a-z-]{16,80}"

OFFERS_MAX = 64
"""Concurrent offers: four for each stage of a 16-stage pipeline (guess)."""

READERS_MAX = 64
READERS_PER_PEER_MAX = 8
"""Concurrent requests, including those waiting for an offer."""

ABSENT_S: Seconds = 5.0
"""How long a request waits for an offer: below the timeouts of proxies and clients."""

WRITE_BYTES = 64 * limits.KIB
"""Smaller than a piece, so that progress is visible on a slow link."""

POLL_S: Seconds = 0.1
"""How often an idle stream checks that its reader is still connected."""


class StreamError(P2PTrainError):
    """A stream ended prematurely."""


class StreamLostError(StreamError):
    """The peer disconnected or timed out."""


class StreamAbortedError(StreamError):
    """The peer aborted the stream. `message` is the reason it gave."""


class TransfersBlockedError(StreamError):
    """The user's settings block transfers at the moment."""


def checked_length(head: bytes, most: int) -> int:
    """Return the length in a frame header, `END` or `ABORT`. Raises RemoteProtocolError if too long."""
    length: int = HEAD.unpack(head)[0]
    if length > most and length not in (END, ABORT):
        raise RemoteProtocolError(Offence.MALFORMED, f"a piece of {length} bytes in a stream")
    return length


class StreamTransport(Protocol):
    """The part of the transport that streams use."""

    bandwidth: Bandwidth
    throttle: Throttle
    traffic: TrafficMeter

    def get(self, peer: PeerId, path: str, headers: Headers = None) -> PendingResponse:
        """Send a GET request to a peer."""

    def download(self, peer: PeerId, path: str, headers: Headers = None) -> PendingResponse:
        """Send a GET request, and keep its connection for the next."""


class StreamReader:
    """Reads one stream. Leaving `async with` closes it, which the writer notices at once.

    Raises:
        StreamLostError: the writer disconnected, or was silent or absent for `silence_s`.
        StreamAbortedError: the writer aborted the stream.
        RemoteProtocolError: the writer sent malformed data.
        RefusedError: the writer refused this node.
        TransfersBlockedError: the user's settings block transfers.
    """

    def __init__(self, transport: StreamTransport, peer: PeerId, name: str, silence_s: Seconds) -> None:
        self.peer = peer
        self._transport = transport
        self._path = f"{PATH}/{name}"
        self.silence_s = silence_s
        self._request = AsyncExitStack()
        self._response: aiohttp.ClientResponse | None = None
        self._left = 0
        self._ended = False

    async def __aenter__(self) -> StreamReader:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def open(self) -> None:
        """Wait until the stream is offered. The first read does this implicitly."""
        reason, failures = "it does not offer it", 0
        try:
            async with asyncio.timeout(self.silence_s):
                while self._response is None:
                    answered, why = await self._try_open()
                    reason, failures = why or reason, 0 if answered else failures + 1
                    if self._response is None:
                        await asyncio.sleep(backoff(failures, RETRY_S, math.inf))
        except TimeoutError:
            raise StreamLostError(f"no stream from {short(self.peer)}: {reason}") from None

    async def read_into(self, buffer: memoryview) -> None:
        """Fill a byte buffer. It is a protocol error if the stream ends first."""
        at = 0
        while at < len(buffer):
            if not await self._next():
                raise RemoteProtocolError(Offence.MALFORMED, "a stream ended too early")
            piece = await self._some(min(self._left, len(buffer) - at))
            buffer[at : at + len(piece)] = piece
            at += len(piece)

    async def read(self, count: int) -> bytes:
        """Return exactly `count` bytes. The caller limits `count`."""
        data = bytearray(count)
        await self.read_into(memoryview(data))
        return bytes(data)

    async def some(self) -> bytes:
        """Return the next bytes, at most `PIECE_BYTES`, or no bytes at the end."""
        return await self._some(self._left) if await self._next() else b""

    async def expect_end(self) -> None:
        """Wait for the end of the stream. More data is a protocol error."""
        if await self._next():
            raise RemoteProtocolError(Offence.OVERSIZED, "a stream is longer than expected")

    async def close(self) -> None:
        if self._response is not None and not self._ended:
            self._response.close()
        await self._request.aclose()

    async def _try_open(self) -> tuple[bool, str]:
        """Request the stream once. Return whether the peer replied, and the reason for any failure."""
        try:
            response = await self._request.enter_async_context(
                self._transport.download(self.peer, self._path)
            )
        except CONNECTION_ERRORS as error:
            return False, explain(error)
        if response.status != 200:
            await self._request.aclose()
            if response.status in (401, 403):
                raise RefusedError(f"{short(self.peer)} refused this computer")
            return True, "it does not offer it" if response.status == 404 else "it is busy"
        self._response = response
        return True, ""

    async def _next(self) -> bool:
        """Wait for unread payload. Return False at the end of the stream."""
        if self._response is None:
            await self.open()
        while not self._left and not self._ended:
            length = checked_length(await self._exactly(HEAD.size), PIECE_BYTES)
            if length == ABORT:
                count = checked_length(await self._exactly(HEAD.size), REASON_BYTES_MAX)
                reason = await self._exactly(min(count, REASON_BYTES_MAX))
                raise StreamAbortedError(clean(reason.decode(errors="replace"), REASON_BYTES_MAX))
            self._ended = length == END
            self._left = 0 if self._ended else length
        return not self._ended

    async def _some(self, most: int) -> bytes:
        data = await self._receive(self._content.read(most))
        if not data:
            raise StreamLostError(f"{short(self.peer)} disconnected")
        self._left -= len(data)
        return data

    async def _exactly(self, count: int) -> bytes:
        return await self._receive(self._content.readexactly(count))

    @property
    def _content(self) -> aiohttp.StreamReader:
        assert self._response is not None
        return self._response.content

    async def _receive(self, reading: Awaitable[bytes]) -> bytes:
        try:
            async with asyncio.timeout(self.silence_s):
                data = await reading
        except TimeoutError:
            raise StreamLostError(f"{short(self.peer)} was silent for {self.silence_s:g} s") from None
        except (OSError, aiohttp.ClientError, asyncio.IncompleteReadError) as error:
            raise StreamLostError(f"{short(self.peer)} disconnected: {explain(error)}") from None
        self._transport.traffic.add("blobs_down", self.peer, len(data))
        try:
            await self._transport.bandwidth.down.pay(len(data))
        except ConnectionError as error:
            raise TransfersBlockedError(str(error)) from None
        return data


class StreamWriter:
    """Writes one stream. Finish it with `end` or `abort`.

    `write` and `end` raise StreamLostError if the reader disconnects or stalls for `silence_s`.
    """

    def __init__(self, name: str, reader: PeerId, silence_s: Seconds) -> None:
        self.name = name
        self.reader = reader
        self.silence_s = silence_s
        self._queue: deque[bytes] = deque()
        self._in_flight = b""
        self._queued_bytes = 0
        self._final_frame = b""
        self._finished = False
        self._lost_reason = ""
        self._deadline: Seconds = 0.0
        self._lost = asyncio.Event()
        self._changed = asyncio.Event()
        self._taken = asyncio.Event()

    @property
    def is_over(self) -> bool:
        """Whether the stream is finished or has lost its reader."""
        late = 0 < self._deadline < loop_time()
        return self._finished or bool(self._lost_reason) or late

    async def write(self, data: bytes | bytearray | memoryview) -> None:
        """Queue a copy of the data. Waits while the reader is more than `BUFFER_BYTES` behind."""
        if self._final_frame:
            raise LocalProtocolError("write to a stream that has ended")
        view = memoryview(data).cast("B")
        for at in range(0, len(view), PIECE_BYTES):
            piece = bytes(view[at : at + PIECE_BYTES])
            self._queue.append(piece)
            self._queued_bytes += len(piece)
            self._changed.set()
            await self._until(lambda: self._queued_bytes <= BUFFER_BYTES)

    async def end(self) -> None:
        """End the stream and wait until everything has been sent."""
        if not self._final_frame:
            self._final_frame = HEAD.pack(END)
            self._changed.set()
        await self._until(lambda: self._finished)

    def abort(self, reason: str) -> None:
        """Drop queued data and send the reader a reason, unless the stream is already over.

        A reader that has not connected yet has `silence_s` to collect the reason.
        """
        if not self.is_over:
            self._queue.clear()
            encoded = reason.encode()[:REASON_BYTES_MAX]
            self._final_frame = HEAD.pack(ABORT) + HEAD.pack(len(encoded)) + encoded
            self._deadline = loop_time() + self.silence_s
            self._changed.set()

    async def lost(self) -> None:
        """Wait until the reader disconnects early, which an idle writer would otherwise miss."""
        await self._lost.wait()

    # The remaining methods are for `Streams`, which sends the frames.

    async def receive(self, timeout_s: Seconds) -> bytes:
        """Return the next frame, or no bytes on timeout."""
        if not self._queue and not self._final_frame:
            self._changed.clear()
            if not await wait_for_event(self._changed, timeout_s):
                return b""
        if not self._queue:
            return self._final_frame
        self._in_flight = self._queue.popleft()
        return HEAD.pack(len(self._in_flight)) + self._in_flight

    def taken(self) -> None:
        """Record that the frame from `take` was sent."""
        self._finished = not self._in_flight
        self._queued_bytes -= len(self._in_flight)
        self._in_flight = b""
        self._taken.set()

    def progressed(self) -> None:
        """Record that part of the frame from `take` was sent."""
        self._taken.set()

    def lose(self, why: str) -> None:
        """Record that the reader is gone."""
        self._lost_reason = self._lost_reason or why
        if not self._finished:
            self._lost.set()
        self._queue.clear()
        self._taken.set()

    async def _until(self, condition: Callable[[], bool]) -> None:
        while not condition() and not self._lost_reason:
            self._taken.clear()
            if not await wait_for_event(self._taken, self.silence_s):
                self.lose("it stalled")
        if not condition():
            raise StreamLostError(f"{short(self.reader)} stopped reading: {self._lost_reason}")


class Streams:
    """The streams of one node. `refused` is checked throughout each stream."""

    def __init__(self, me: PeerId, transport: StreamTransport, refused: Callable[[PeerId], bool]) -> None:
        self.me = me
        self._transport = transport
        self._refused = refused
        self._offers: dict[tuple[PeerId, str], StreamWriter] = {}
        self._offered = asyncio.Event()
        self._requests: Counter[PeerId] = Counter()

    def offer(self, name: str, reader: PeerId, silence_s: Seconds) -> StreamWriter:
        """Offer a stream to one peer.

        Args:
            name: 16 to 80 digits, lower-case letters and hyphens; unique for this reader.
            reader: the only peer that may read it.
            silence_s: how long the reader may stall or stay away before writing fails.

        Raises:
            LocalProtocolError: the name is in use, or there are too many offers.
        """
        self._offers = {key: writer for key, writer in self._offers.items() if not writer.is_over}
        if (reader, name) in self._offers or len(self._offers) >= OFFERS_MAX:
            raise LocalProtocolError(f"cannot offer stream {name}: {len(self._offers)} already offered")
        writer = self._offers[reader, name] = StreamWriter(name, reader, silence_s)
        self._offered.set()
        self._offered = asyncio.Event()
        return writer

    def read(self, peer: PeerId, name: str, silence_s: Seconds) -> StreamReader:
        """Return a reader for a peer's stream, which need not be offered yet."""
        return StreamReader(self._transport, peer, name, silence_s)

    def routes(self) -> list[web.RouteDef]:
        return [web.get(f"{PATH}/{{name:{NAME}}}", self._serve, allow_head=False)]

    async def _serve(self, request: web.Request) -> web.StreamResponse:
        peer, name = peer_of(request), request.match_info["name"]
        with request_slot(self._requests, peer, READERS_MAX, READERS_PER_PEER_MAX):
            writer = await self._wait_for(request, peer, name)
            if writer is None:
                raise web.HTTPNotFound
            try:
                return await self._send(request, writer)
            finally:
                writer.lose("it disconnected")

    async def _wait_for(self, request: web.Request, peer: PeerId, name: str) -> StreamWriter | None:
        """Claim the offered stream, or return None if none is offered in time."""
        until = loop_time() + ABSENT_S
        while (writer := self._offers.pop((peer, name), None)) is None:
            if loop_time() >= until or _is_gone(request):
                return None
            await wait_for_event(self._offered, POLL_S)
        return None if writer.is_over else writer

    async def _send(self, request: web.Request, writer: StreamWriter) -> web.StreamResponse:
        response = web.StreamResponse()
        await response.prepare(request)
        quiet_s = 0.0
        while not writer.is_over:
            if _is_gone(request) or self._refused(writer.reader):
                raise ConnectionError("the reader is gone")
            frame = await writer.receive(POLL_S)
            if frame:
                quiet_s = 0.0
                await self._write(response, frame, writer)
                writer.taken()
            elif (quiet_s := quiet_s + POLL_S) >= HEARTBEAT_S:
                quiet_s = 0.0
                await self._write(response, HEAD.pack(0), writer)
        return response

    async def _write(self, response: web.StreamResponse, frame: bytes, writer: StreamWriter) -> None:
        cap, throttle = self._transport.bandwidth.up, self._transport.throttle
        step = throttle.piece_bytes(cap.piece_bytes(WRITE_BYTES))
        for at in range(0, len(frame), step):
            piece = frame[at : at + step]
            await throttle.pay_beside(cap, writer.reader, len(piece))
            await write_within(response, piece, writer.silence_s)
            writer.progressed()
            self._transport.traffic.add("blobs_up", writer.reader, len(piece))


def _is_gone(request: web.Request) -> bool:
    return request.transport is None or request.transport.is_closing()
