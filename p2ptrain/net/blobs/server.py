"""Serves blobs: `GET /blob/{id}` with Range, and `/chunks` for the hashes behind the id.

A blob is a file named after its id. It is sent in writes of 256 KiB because, over TLS, both `FileResponse`
and one large body cost many times more CPU. The pieces of rounds are blobs in a subfolder.
"""

import asyncio
import os
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import BinaryIO

from aiohttp import web

from p2ptrain.net.blobs.chunks import PIECES
from p2ptrain.net.channel.server import peer_of, request_slot, write_within
from p2ptrain.net.channel.throttle import GRAIN, SlowStart, Throttle
from p2ptrain.net.channel.traffic import BandwidthCap
from p2ptrain.protocol import limits
from p2ptrain.protocol.rate_limit import Buckets
from p2ptrain.protocol.types import BlobId, PeerId, Seconds, blob_id, chunk_digest, remember

WRITE_BYTES = 256 * limits.KIB
"""asyncio repeatedly copies the remainder of a larger write (measured)."""

READ_BYTES = limits.MIB
"""One threaded disk read feeds four writes. Half this size costs 15 % more of a core (measured)."""

STALLED_S: Seconds = 100.0
"""Timeout for a stalled reader: longer than a rate-limited one needs to drain its buffers (guess)."""

TRANSFERS_MAX = 32
TRANSFERS_PER_PEER_MAX = 4
"""One or two transfers fill a home link; more only slow each other down."""

PULLS_MAX = 512
PULLS_PER_PEER_MAX = 8
"""Pieces have slots of their own, whatever the rate: in a round, all members ask at once and none retries."""

REPEATS_MAX = 4
REPEAT_S: Seconds = 3600.0
"""A peer gets a large piece so many times, and then once in this time. Or it could evade its ration."""

THROTTLE_GRAIN = GRAIN

EXTRA_HEADER = "Blob-Extra"
"""On a reply, it offers extra connections to a slow reader. On a request, it marks such a connection."""

EXTRAS_MAX = 64
EXTRAS_PER_PEER_MAX = 12
"""Extra connections have slots of their own, so that they never crowd out another download's first."""

STREAM_BYTES_PER_S = 8 * limits.KIB
"""Minimum rate per transfer under a limit: one piece every 2 s, as readers leave after 3 s of silence."""

LISTS_MAX = 64
"""Cached chunk lists. Each takes 3 KiB for a blob of 100 MB."""

SIZE_HEADER = "Blob-Size"
"""Sent with the chunk list. Together they can prove that an offer gave the wrong size."""

_ID = "[0-9a-f]{64}"


class ChunkLists:
    """Caches the size and the joined chunk hashes of recent blobs, so that each is hashed only once."""

    def __init__(self) -> None:
        self._lists: dict[str, asyncio.Future[tuple[int, bytes] | None]] = {}

    def remember(self, blob: BlobId, size_bytes: int, digests: bytes) -> None:
        """Keep the hashes computed while a blob was written, provided they match its id."""
        if blob_id(size_bytes, [digests]) == blob:
            remember(self._lists, blob, asyncio.get_running_loop().create_future(), LISTS_MAX)
            self._lists[blob].set_result((size_bytes, digests))

    async def of(self, path: Path) -> tuple[int, bytes] | None:
        """Return size and hashes, reading the file if necessary. None if it is missing or damaged."""
        hashing = self._lists.get(path.name) or asyncio.create_task(asyncio.to_thread(_digests, path))
        remember(self._lists, path.name, hashing, LISTS_MAX)
        known = await asyncio.shield(hashing)
        if known is None:
            self._lists.pop(path.name, None)
        return known


class BlobServer:
    """Serves the blobs in one folder.

    Args:
        folder: holds complete blobs, each named after its id.
        sent: called with the number of bytes sent to a peer.
        refused: checked throughout a transfer.
        cap: limits all transfers together.

    Attributes:
        lasting: a second folder, for files that are never dropped.
        kept: a third, for the swarm's best weights.
        summaries: a fourth, for those that a head is solved from.
        fetched: a fifth, for another member's result.
        missed: called with a requested id that is in none of them.
        throttle: the uplink's limit, which applies beside `cap`.
    """

    def __init__(
        self,
        folder: Path,
        sent: Callable[[PeerId, int], None],
        refused: Callable[[PeerId], bool],
        cap: BandwidthCap,
        lists: ChunkLists,
    ) -> None:
        self._folder = folder
        self._pieces = folder / PIECES
        self.lasting = self.kept = self.summaries = folder
        self.throttle = Throttle()
        self.missed: Callable[[str], None] = lambda _: None
        self._sent = sent
        self._refused = refused
        self._cap = cap
        self._lists = lists
        self._transfers: Counter[PeerId] = Counter()
        self._pulls: Counter[PeerId] = Counter()
        self._extras: Counter[PeerId] = Counter()
        self._repeats = Buckets(1 / REPEAT_S, REPEATS_MAX, 16 * PULLS_MAX)
        self._may_send = asyncio.Event()
        self._may_send.set()

    def routes(self) -> list[web.RouteDef]:
        return [
            web.get(f"/blob/{{id:{_ID}}}", self._serve_bytes, allow_head=False),
            web.get(f"/blob/{{id:{_ID}}}/chunks", self._serve_chunk_list, allow_head=False),
        ]

    @contextmanager
    def holding(self, most_s: Seconds) -> Iterator[None]:
        """Make all transfers wait during the block, but no longer than `most_s`."""
        self._may_send.clear()
        timer = asyncio.get_running_loop().call_later(most_s, self._may_send.set)
        try:
            yield
        finally:
            timer.cancel()
            self._may_send.set()

    def _path(self, blob: str) -> Path:
        for folder in (self._pieces, self.lasting, self.kept, self.summaries, self._folder):
            if (folder / blob).exists():
                return folder / blob
        self.missed(blob)
        raise web.HTTPNotFound

    async def _verified(self, path: Path) -> tuple[int, bytes]:
        """Return size and hashes. A damaged file counts as missing: serving it would look like a lie."""
        known = await self._lists.of(path)
        if known is None:
            self.missed(path.name)
            raise web.HTTPNotFound
        return known

    async def _serve_chunk_list(self, request: web.Request) -> web.StreamResponse:
        peer, path = peer_of(request), self._path(request.match_info["id"])
        if EXTRA_HEADER in request.headers and (self._cap.is_reached() or self.throttle.is_reached()):
            raise web.HTTPServiceUnavailable  # more connections would only share the same rate
        with self._transfer(request, path):
            size, digests = await self._verified(path)
            response = web.StreamResponse(headers={SIZE_HEADER: str(size)})
            response.content_length = len(digests)
            await response.prepare(request)
            await self._write(response, memoryview(digests), peer, SlowStart(0.0))
            return response

    async def _serve_bytes(self, request: web.Request) -> web.StreamResponse:
        peer, path = peer_of(request), self._path(request.match_info["id"])
        try:
            file = path.open("rb")
        except OSError:
            raise web.HTTPNotFound from None
        with file, self._transfer(request, path):
            size = os.fstat(file.fileno()).st_size
            partial = "Range" in request.headers
            has_chunk_list = partial and size > limits.BLOB_CHUNK_BYTES and path.parent != self._pieces
            if not has_chunk_list:
                await self._verified(path)
            start, stop = _range(request, size)
            response = web.StreamResponse(status=206 if partial else 200)
            if partial:
                response.headers["Content-Range"] = f"bytes {start}-{stop - 1}/{size}"
                response.headers[EXTRA_HEADER] = "1"
            response.content_length = stop - start
            with self._repeat(peer, path, file, start):
                await response.prepare(request)
                await self._stream(response, file, start, stop, peer)
            return response

    @contextmanager
    def _repeat(self, peer: PeerId, path: Path, file: BinaryIO, start: int) -> Iterator[None]:
        """Refuse a piece that a peer has had too often, or count the share of it that the block reads."""
        size, clock = os.fstat(file.fileno()).st_size, asyncio.get_running_loop().time
        if path.parent != self._pieces or size < READ_BYTES:
            yield
            return
        left = self._repeats.of((peer, path.name))
        if left.available(clock()) < 1:
            raise web.HTTPTooManyRequests
        try:
            yield
        finally:
            left.borrow(clock(), max(0, file.tell() - start) / size)

    async def _stream(
        self, response: web.StreamResponse, file: BinaryIO, start: int, stop: int, peer: PeerId
    ) -> None:
        # The many small pieces of a round have a deadline, and share the throttle.
        pace = self.throttle.slow_start(peer) if stop - start >= limits.BLOB_CHUNK_BYTES else SlowStart(0.0)
        file.seek(start)
        reading = _read(file, stop - start)
        try:
            while start < stop:
                piece = memoryview(await reading)
                if not piece or self._refused(peer):
                    raise ConnectionError("the file ended early or the peer is refused")
                start += len(piece)
                last = max(0, len(piece) - WRITE_BYTES)
                await self._write(response, piece[:last], peer, pace)
                if start < stop:
                    reading = _read(file, stop - start)  # read ahead late, so a stalled peer costs little
                await self._write(response, piece[last:], peer, pace)
        finally:
            await asyncio.wait([reading])  # the file must not be closed under the thread

    async def _write(
        self, response: web.StreamResponse, piece: memoryview, peer: PeerId, pace: SlowStart
    ) -> None:
        step = self.throttle.piece_bytes(self._cap.piece_bytes(WRITE_BYTES))
        for at in range(0, len(piece), step):
            part = piece[at : at + step]
            await self._may_send.wait()
            await pace.pay(len(part))
            await self.throttle.pay_beside(self._cap, peer, len(part))
            await write_within(response, part, STALLED_S)
            self._sent(peer, len(part))

    def _transfer(self, request: web.Request, path: Path) -> AbstractContextManager[None]:
        peer = peer_of(request)
        if EXTRA_HEADER in request.headers and not self._cap.is_blocked:
            return request_slot(self._extras, peer, EXTRAS_MAX, EXTRAS_PER_PEER_MAX)
        if path.parent == self._pieces and not self._cap.is_blocked:
            return request_slot(self._pulls, peer, PULLS_MAX, PULLS_PER_PEER_MAX)
        slots = 0 if self._cap.is_blocked else self._cap.streams(TRANSFERS_MAX, STREAM_BYTES_PER_S)
        return request_slot(self._transfers, peer, slots, min(TRANSFERS_PER_PEER_MAX, max(2, slots // 4)))


def _read(file: BinaryIO, most: int) -> asyncio.Future[bytes]:
    return asyncio.get_running_loop().run_in_executor(None, file.read, min(READ_BYTES, most))


def _range(request: web.Request, size: int) -> tuple[int, int]:
    """Return the requested bytes as a half-open range."""
    try:
        asked = request.http_range
    except ValueError:
        asked = slice(size, None)
    start, stop, _ = asked.indices(size)
    if start >= stop:
        raise web.HTTPRequestRangeNotSatisfiable(headers={"Content-Range": f"bytes */{size}"})
    return start, stop


def _digests(path: Path) -> tuple[int, bytes] | None:
    """Return a blob's size and chunk hashes, or None if it is missing or does not match its name."""
    digests = []
    try:
        with path.open("rb") as file:
            size = os.fstat(file.fileno()).st_size
            while chunk := file.read(limits.BLOB_CHUNK_BYTES):
                digests.append(chunk_digest(chunk))
    except OSError:
        return None
    return (size, b"".join(digests)) if blob_id(size, digests) == path.name else None
