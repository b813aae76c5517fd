"""Flows: ordered streams of bytes that one peer offers and one other reads, once.

    writer = transport.flows.offer(name, reader, silence_s)    # there
    await writer.write(data); await writer.end()               # or writer.abort("why")
    async with transport.flows.read(peer, name, silence_s) as reader:
        await reader.read_into(buffer); await reader.expect_end()

`GET /v1/flow/<name>` over the same mutual TLS as weights, by whatever way the peer is reached. The reader's
pace is the back pressure; both owners' bounds on weights hold. A name is known to whoever was told it, and
that is not what protects it: only the peer that is meant gets the bytes, all others are told what they would
be told of a name that does not exist. Whoever asks before there is an offer waits.

The side of a flow that offers: bytes wait here, a few, until the one peer that may read takes them.

The side of a flow that reads: it asks, waits for whoever is not there yet, and sets the pace.

What a flow looks like on the wire: pieces with their lengths, beats in between, one last word.

u32 big-endian, at most `PIECE_BYTES`: so many bytes follow. 0: a beat, there is nothing yet.
`END`: all has been said. `ABORT`: it ends here, and a piece follows that says why.

Streams of bytes between two members, as they come about: `flows.py` offers and reads them.
"""

import asyncio
import struct
from collections import Counter, deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager, suppress
from typing import Protocol

import aiohttp
from aiohttp import web

from p2ptrain.net.channel.server import peer_of
from p2ptrain.net.channel.traffic import Bandwidth, TrafficBook
from p2ptrain.net.reach.client import explain
from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import (
    LocalProtocolError,
    Offence,
    P2PTrainError,
    RefusedError,
    RemoteProtocolError,
)
from p2ptrain.protocol.types import PeerId, Seconds, clean, short

PATH = "/v1/flow"

PIECE_BYTES = 256 * limits.KIB
"""As with weights: larger writes cost asyncio copies of what is left of them (measured, 2026-11)."""

BUFFER_BYTES = limits.MIB
"""So much waits in a writer for its reader: four pieces, enough to keep a line busy (guess)."""

BEAT_S: Seconds = 0.5
"""A writer that has nothing to say shows that it lives (guess)."""

REASON_BYTES_MAX = 256
"""Of the last word of a flow that was aborted."""

HEAD = struct.Struct(">I")
END = 0xFFFF_FFFF
ABORT = 0xFFFF_FFFE


class FlowError(P2PTrainError):
    """A flow ended before its end."""


class SilentError(FlowError):
    """The other side is gone, or said nothing for too long."""


class AbortedError(FlowError):
    """The other side ended it and said why: `message`, its own words."""


class ShutError(FlowError):
    """The owner of this node lets nothing travel now."""


def abort_frame(reason: str) -> bytes:
    """Return the last word of a flow that ends before its end."""
    words = reason.encode()[:REASON_BYTES_MAX]
    return HEAD.pack(ABORT) + HEAD.pack(len(words)) + words


def reason_of(words: bytes) -> str:
    """Read the last word: somebody's text, made harmless."""
    return clean(words.decode(errors="replace"), REASON_BYTES_MAX)


def checked_length(head: bytes, most: int) -> int:
    """Return the length that a head announces, `END` or `ABORT`.

    Raises:
        RemoteProtocolError: no flow goes on like this.
    """
    length: int = HEAD.unpack(head)[0]
    if length > most and length not in (END, ABORT):
        raise RemoteProtocolError(Offence.MALFORMED, f"a piece of {length} bytes in a flow")
    return length


RETRY_S: Seconds = 0.2
"""Who has nothing to say yet is asked again after this, who is out of reach ever less often (guess)."""


class Getter(Protocol):
    """What a transport offers."""

    bandwidth: Bandwidth
    traffic: TrafficBook

    def get(
        self, peer: PeerId, path: str, headers: dict[str, str] | None = None
    ) -> AbstractAsyncContextManager[aiohttp.ClientResponse]:
        """Ask a peer over HTTP."""
        ...


class Reader:
    """The bytes of one flow, in order, once. `async with` closes it, which its writer notices at once.

    Args:
        getter: this node's transport.
        peer, name: whose flow, and which.
        silence_s: a writer that shows no sign of life for so long is given up, also one that is not there.

    Everything here raises:
        SilentError: the writer is gone, or was silent for too long.
        AbortedError: it ended the flow before its end, and said why.
        RemoteProtocolError: it sends something else than a flow.
        RefusedError: it turned this node away.
        ShutError: the owner of this node lets nothing travel now.
    """

    def __init__(self, getter: Getter, peer: PeerId, name: str, silence_s: Seconds) -> None:
        self.peer = peer
        self._getter = getter
        self._path = f"{PATH}/{name}"
        self.silence_s = silence_s
        self._asking: AbstractAsyncContextManager[aiohttp.ClientResponse] | None = None
        self._stream: aiohttp.StreamReader | None = None
        self._left = 0
        self._ended = False

    async def __aenter__(self) -> "Reader":
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def open(self) -> None:
        """Wait until the flow is there; reading does that too."""
        reason, pause_s = "it does not offer it", RETRY_S
        try:
            async with asyncio.timeout(self.silence_s):
                while self._stream is None:
                    answered, why = await self._ask()
                    reason, pause_s = why or reason, RETRY_S if answered else 2 * pause_s
                    if self._stream is None:
                        await asyncio.sleep(pause_s)
        except TimeoutError:
            raise SilentError(f"{short(self.peer)} gives nothing: {reason}") from None

    async def read_into(self, buffer: memoryview) -> None:
        """Fill a buffer of bytes; a flow that ends before that is no good one."""
        at = 0
        while at < len(buffer):
            if not await self._next():
                raise RemoteProtocolError(Offence.MALFORMED, "a flow ended too early")
            piece = await self._some(min(self._left, len(buffer) - at))
            buffer[at : at + len(piece)] = piece
            at += len(piece)

    async def read(self, count: int) -> bytes:
        """Return exactly so many bytes; the caller knows that they are not too many."""
        data = bytearray(count)
        await self.read_into(memoryview(data))
        return bytes(data)

    async def some(self) -> bytes:
        """Return what comes next, at most `PIECE_BYTES`; empty at the end."""
        return await self._some(self._left) if await self._next() else b""

    async def expect_end(self) -> None:
        """Wait for the end: more is no good flow."""
        if await self._next():
            raise RemoteProtocolError(Offence.OVERSIZED, "a flow goes on after its end")

    async def __aiter__(self) -> AsyncIterator[bytes]:
        while piece := await self.some():
            yield piece

    async def close(self) -> None:
        """Read no more."""
        asking, self._asking = self._asking, None
        if asking is not None:
            if self._stream is not None and not self._ended:
                self._response.close()
            await asking.__aexit__(None, None, None)

    # -- parts -------------------------------------------------------------------------------------

    async def _ask(self) -> tuple[bool, str]:
        """Ask once; return whether there was an answer, and why the flow does not come yet, if so."""
        asking = self._getter.get(self.peer, self._path)
        try:
            response = await asking.__aenter__()
        except (OSError, aiohttp.ClientError, P2PTrainError) as error:
            return False, explain(error)
        if response.status != 200:
            await asking.__aexit__(None, None, None)
            if response.status in (401, 403):
                raise RefusedError(f"{short(self.peer)} turned this computer away")
            return True, "it does not offer it" if response.status == 404 else "it is busy"
        self._asking, self._response, self._stream = asking, response, response.content
        return True, ""

    async def _next(self) -> bool:
        """Wait until a piece has bytes left; False: the flow has ended."""
        if self._stream is None:
            await self.open()
        while not self._left and not self._ended:
            length = checked_length(await self._exactly(HEAD.size), PIECE_BYTES)
            if length == ABORT:
                count = checked_length(await self._exactly(HEAD.size), REASON_BYTES_MAX)
                words = await self._exactly(min(count, REASON_BYTES_MAX))
                raise AbortedError(reason_of(words))
            self._ended = length == END
            self._left = 0 if self._ended else length
        return not self._ended

    async def _some(self, most: int) -> bytes:
        data = await self._within(self._content.read(most))
        if not data:
            raise SilentError(f"{short(self.peer)} broke off")
        self._left -= len(data)
        await self._count(len(data))
        return data

    async def _exactly(self, count: int) -> bytes:
        data = await self._within(self._content.readexactly(count))
        await self._count(count)
        return data

    @property
    def _content(self) -> aiohttp.StreamReader:
        assert self._stream is not None
        return self._stream

    async def _count(self, count: int) -> None:
        self._getter.traffic.add("blobs_down", self.peer, count)
        try:
            await self._getter.bandwidth.down.pay(count)
        except ConnectionError as error:
            raise ShutError(str(error)) from None

    async def _within(self, reading: Awaitable[bytes]) -> bytes:
        try:
            async with asyncio.timeout(self.silence_s):
                return await reading
        except TimeoutError:
            raise SilentError(f"{short(self.peer)} was silent for {self.silence_s:g} s") from None
        except (OSError, aiohttp.ClientError, asyncio.IncompleteReadError) as error:
            raise SilentError(f"{short(self.peer)} broke off: {explain(error)}") from None


Buffer = bytes | bytearray | memoryview


class Writer:
    """Bytes for one reader. Whoever made it ends it: with `end`, or with `abort`.

    Args:
        name, reader: of the flow.
        silence_s: a reader that takes nothing for so long is given up.
    """

    def __init__(self, name: str, reader: PeerId, silence_s: Seconds) -> None:
        self.name = name
        self.reader = reader
        self.silence_s = silence_s
        self._waiting: deque[bytes] = deque()
        self._going = b""
        self._behind = 0
        self._last = b""
        self._told = False
        self._gone = ""
        self._until_s: Seconds = 0.0
        self._lost = asyncio.Event()
        self._changed = asyncio.Event()
        self._taken = asyncio.Event()

    @property
    def is_over(self) -> bool:
        """Whether there is nothing more to be said, or nobody to hear it."""
        late = 0 < self._until_s < asyncio.get_running_loop().time()
        return self._told or bool(self._gone) or late

    async def write(self, data: Buffer) -> None:
        """Say something; waits while the reader is behind by `BUFFER_BYTES`. The data are copied.

        Raises:
            SilentError: the reader is gone, or takes nothing.
        """
        if self._last:
            raise LocalProtocolError("a flow that has ended goes on")
        view = memoryview(data).cast("B")
        for at in range(0, len(view), PIECE_BYTES):
            piece = bytes(view[at : at + PIECE_BYTES])
            self._waiting.append(piece)
            self._behind += len(piece)
            self._changed.set()
            await self._until(lambda: self._behind <= BUFFER_BYTES)

    async def end(self) -> None:
        """Say that this was all, and wait until everything is on its way.

        Raises:
            SilentError: the reader is gone, or takes nothing.
        """
        if not self._last:
            self._last = HEAD.pack(END)
            self._changed.set()
        await self._until(lambda: self._told)

    def abort(self, reason: str) -> None:
        """End it at once, unless it has ended: the reader is told why, what still waited is lost.

        A reader that has not come yet has `silence_s` to hear it.
        """
        if not self.is_over:
            self._waiting.clear()
            self._last = abort_frame(reason)
            self._until_s = asyncio.get_running_loop().time() + self.silence_s
            self._changed.set()

    async def lost(self) -> None:
        """Wait until the reader is gone before the end: who has nothing to say would not notice."""
        await self._lost.wait()

    # -- for the server ----------------------------------------------------------------------------

    async def take(self, patience_s: Seconds) -> bytes:
        """Return what is said next, as a frame; empty: nothing so far."""
        if not self._waiting and not self._last:
            self._changed.clear()
            try:
                async with asyncio.timeout(patience_s):
                    await self._changed.wait()
            except TimeoutError:
                return b""
        if not self._waiting:
            return self._last
        self._going = self._waiting.popleft()
        return HEAD.pack(len(self._going)) + self._going

    def taken(self) -> None:
        """The reader has what `take` returned last."""
        self._told = not self._going
        self._behind -= len(self._going)
        self._going = b""
        self._taken.set()

    def progressed(self) -> None:
        """Some of what `take` returned has left."""
        self._taken.set()

    def lose(self, why: str) -> None:
        """The reader is gone."""
        self._gone = self._gone or why
        if not self._told:
            self._lost.set()
        self._waiting.clear()
        self._taken.set()

    async def _until(self, condition: Callable[[], bool]) -> None:
        while not condition() and not self._gone:
            self._taken.clear()
            try:
                async with asyncio.timeout(self.silence_s):
                    await self._taken.wait()
            except TimeoutError:
                self.lose("it takes nothing")
        if not condition():
            raise SilentError(f"{short(self.reader)} is no reader any more: {self._gone}")


NAME = "[0-9a-z-]{16,80}"

OFFERS_MAX = 64
"""Flows that this node offers at once: a pipeline of 16 stages has four for each (guess)."""

READERS_MAX = 64
READERS_PER_PEER_MAX = 8
"""Requests at once, those among them that wait for an offer."""

ABSENT_S: Seconds = 5.0
"""So long a reader waits for an offer before it has to ask again: less than proxies and time-outs bear."""

WRITE_BYTES = 64 * limits.KIB
"""Less than a piece: on a slow line each write shows that it goes on."""

LOOK_S: Seconds = 0.1
"""How often a quiet flow looks whether its reader is still there."""


class Flows:
    """All flows of one node.

    Args:
        me: this node.
        getter: its transport; asked when something is read.
        refused: says whether a peer was turned away; asked again while a flow lasts.
    """

    def __init__(self, me: PeerId, getter: Getter, refused: Callable[[PeerId], bool]) -> None:
        self.me = me
        self._getter = getter
        self._refused = refused
        self._offers: dict[tuple[PeerId, str], Writer] = {}
        self._offered = asyncio.Event()
        self._requests: Counter[PeerId] = Counter()

    def offer(self, name: str, reader: PeerId, silence_s: Seconds) -> Writer:
        """Offer a flow to one peer.

        Args:
            name: 16 to 80 digits, small letters and hyphens; of no other flow to that peer.
            reader: who may read it.
            silence_s: how long a reader may take nothing, or not come, before writing fails.

        Raises:
            LocalProtocolError: there is one of that name, or there are too many.
        """
        self._offers = {key: writer for key, writer in self._offers.items() if not writer.is_over}
        if (reader, name) in self._offers or len(self._offers) >= OFFERS_MAX:
            raise LocalProtocolError(f"the flow {name} cannot be offered: {len(self._offers)} are")
        writer = self._offers[reader, name] = Writer(name, reader, silence_s)
        self._offered.set()
        self._offered = asyncio.Event()
        return writer

    def read(self, peer: PeerId, name: str, silence_s: Seconds) -> Reader:
        """Read a flow of a peer; it need not be there yet. See `Reader` for what may go wrong.

        Args:
            peer: who offers it.
            name: as there.
            silence_s: how long the peer may show no sign of life.
        """
        return Reader(self._getter, peer, name, silence_s)

    def routes(self) -> list[web.RouteDef]:
        """Return what the HTTP server needs."""
        return [web.get(f"{PATH}/{{name:{NAME}}}", self._serve, allow_head=False)]

    # -- serving -----------------------------------------------------------------------------------

    async def _serve(self, request: web.Request) -> web.StreamResponse:
        peer, name = peer_of(request), request.match_info["name"]
        with self._place(peer):
            writer = await self._wait_for(request, peer, name)
            if writer is None:
                raise web.HTTPNotFound
            try:
                return await self._pass_on(request, writer)
            finally:
                writer.lose("it broke off")

    async def _wait_for(self, request: web.Request, peer: PeerId, name: str) -> Writer | None:
        """Return the flow, which nobody gets a second time; None: there is none so far."""
        loop = asyncio.get_running_loop()
        until = loop.time() + ABSENT_S
        while (writer := self._offers.pop((peer, name), None)) is None:
            if loop.time() >= until or _is_gone(request):
                return None
            with suppress(TimeoutError):
                async with asyncio.timeout(LOOK_S):
                    await self._offered.wait()
        return None if writer.is_over else writer

    async def _pass_on(self, request: web.Request, writer: Writer) -> web.StreamResponse:
        response = web.StreamResponse()
        await response.prepare(request)
        quiet_s = 0.0
        while not writer.is_over:
            if _is_gone(request) or self._refused(writer.reader):
                raise ConnectionError("nobody reads any more")
            frame = await writer.take(LOOK_S)
            if frame:
                quiet_s = 0.0
                await self._write(response, frame, writer)
                writer.taken()
            elif (quiet_s := quiet_s + LOOK_S) >= BEAT_S:
                quiet_s = 0.0
                await self._write(response, HEAD.pack(0), writer)
        return response

    async def _write(self, response: web.StreamResponse, frame: bytes, writer: Writer) -> None:
        cap = self._getter.bandwidth.up
        step = cap.piece_bytes(WRITE_BYTES)
        for at in range(0, len(frame), step):
            piece = frame[at : at + step]
            await cap.pay(len(piece))
            try:
                async with asyncio.timeout(writer.silence_s):
                    await response.write(piece)
            except TimeoutError:
                raise ConnectionError("the peer takes nothing") from None
            writer.progressed()
            self._getter.traffic.add("blobs_up", writer.reader, len(piece))

    @contextmanager
    def _place(self, peer: PeerId) -> Iterator[None]:
        """Hold a place in line; there is none for a peer that takes too many."""
        if self._requests.total() >= READERS_MAX or self._requests[peer] >= READERS_PER_PEER_MAX:
            raise web.HTTPServiceUnavailable
        self._requests[peer] += 1
        try:
            yield
        finally:
            self._requests[peer] -= 1
            if not self._requests[peer]:
                del self._requests[peer]


def _is_gone(request: web.Request) -> bool:
    return request.transport is None or request.transport.is_closing()
