"""Downloads a blob from several sources at once and verifies each chunk before storing it.

The first request fetches the chunk hashes, which the id verifies. A blob of one chunk needs no such list and
takes a single request. An interrupted download resumes from its partial file.

On a long line with loss, TCP carries a fraction of the line's speed in each connection. A slow download
therefore opens extra connections to its source, which take over chunks as any further source does.
"""

import asyncio
import re
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AsyncExitStack, contextmanager, suppress
from pathlib import Path

import aiohttp

from p2ptrain.net.blobs.chunks import (
    GRACE_S,
    ChunkAssignment,
    ChunkScheduler,
    PartialBlob,
    clear_parts,
    reserved,
)
from p2ptrain.net.blobs.server import EXTRA_HEADER, SIZE_HEADER
from p2ptrain.net.event_loop import cancel_all, loop_time
from p2ptrain.net.reach.client import CONNECTION_ERRORS, TURNED_AWAY, explain
from p2ptrain.net.transport import Transport
from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import (
    LocalProtocolError,
    Offence,
    P2PTrainError,
    RefusedError,
    RemoteProtocolError,
    UnreachableError,
    WeightsError,
)
from p2ptrain.protocol.types import (
    DIGEST_BYTES,
    BlobId,
    PeerId,
    Seconds,
    blob_id,
    chunk_count,
    remember,
    short,
)

SOURCES_AT_ONCE = 4
"""More connections do not fill a home link any better (measured)."""

CONNECTIONS_MAX = 6
"""With extra ones. At 100 ms and 1 % loss, each carries a little over 1 Mbit/s (measured)."""

SLOW_BYTES_PER_S = 2_500_000
SLOW_LEFT_S: Seconds = 2.0
"""A download is slow if each connection carries less than a usual uplink, and it has this long to go."""

EXTRA_AGAIN_S: Seconds = 10.0
"""The wait after extra connections were refused or lost."""

STREAM_BYTES_PER_S = 256 * limits.KIB
"""Minimum rate per source under a download limit, so that no source considers this node stalled (guess)."""

NEXT_SOURCE_S: Seconds = 1.0
"""If a source takes longer to reply to the first request, the next one is asked too (guess)."""

TICK_S: Seconds = 0.1
"""How often an idle source checks for chunks to take over (guess)."""

EXTRA = {EXTRA_HEADER: "1"}

REFUSALS = {
    404: "no longer has these weights",
    429: "is busy",
    503: "is busy",
    401: TURNED_AWAY,
    403: TURNED_AWAY,
}

Lied = Callable[[PeerId, RemoteProtocolError], None]

LIARS_MAX = 64
"""Per blob: several times the number of sources in one download (guess). The oldest are dropped."""


async def fetch(
    transport: Transport, source: PeerId, blob: BlobId, size_bytes: int, folder: Path, timeout_s: Seconds
) -> None:
    """Download a blob from a single peer. See `fetch_from_any` for the arguments.

    Raises:
        RemoteProtocolError: the source sent wrong bytes.
        WeightsError: the blob's size differs from the offer.
        RefusedError: the source refused.
        UnreachableError: the source did not reply, or stopped sending.
        P2PTrainError: the file cannot be written.
    """
    download = _BlobDownload(transport, [source], blob, size_bytes, folder, lambda *_: None)
    if await download.run(timeout_s) is None:
        raise download.failures[-1]


async def fetch_from_any(
    transport: Transport,
    sources: Sequence[PeerId],
    blob: BlobId,
    size_bytes: int,
    folder: Path,
    timeout_s: Seconds,
    lied: Lied,
) -> PeerId:
    """Download a blob to `folder / blob` and return the source that sent the most.

    Sources are tried in order. One that fails is retried only if it made progress, a slow one loses chunks to
    idle ones, and one that sends wrong bytes is dropped and reported to `lied`. The caller checks that
    `size_bytes` is plausible and runs one download per blob at a time. `timeout_s` covers the whole download.

    Raises:
        WeightsError: the blob's size differs from the offer.
        UnreachableError: the download is incomplete. The message gives each source's failure.
        P2PTrainError: the file cannot be written.
    """
    download = _BlobDownload(transport, sources, blob, size_bytes, folder, lied)
    source = await download.run(timeout_s)
    if source is None:
        failures = "; ".join(dict.fromkeys(error.message for error in download.failures))
        raise UnreachableError(f"could not download the weights: {failures or 'no peer has them'}")
    return source


class _BlobDownload:
    """The download of one blob. `failures` collects the errors of its sources."""

    def __init__(
        self,
        transport: Transport,
        sources: Sequence[PeerId],
        blob: BlobId,
        size_bytes: int,
        folder: Path,
        lied: Lied,
    ) -> None:
        if not 0 < size_bytes <= limits.BLOB_BYTES_MAX or len(blob) != 64:
            raise LocalProtocolError(f"invalid blob id or size: {blob}, {size_bytes} bytes")
        self.failures: list[P2PTrainError] = []
        self._transport = transport
        self._cap = transport.bandwidth.down
        self._sources = tuple(dict.fromkeys(sources))
        self._blob = blob
        self._size_bytes = size_bytes
        self._folder = folder
        self._lied = lied
        self._waiting = deque(self._sources)
        self._delivered: Counter[PeerId] = Counter()
        self._delivered_since_failure: Counter[PeerId] = Counter()
        self._single_chunk = chunk_count(size_bytes) == 1
        self._unread: dict[PeerId, tuple[aiohttp.ClientResponse, AsyncExitStack]] = {}
        self._offers_extras: PeerId | None = None
        self._received = 0
        self._partial: PartialBlob
        self._scheduler: ChunkScheduler

    async def run(self, timeout_s: Seconds) -> PeerId | None:
        """Return the source that sent the most, or None if the download failed."""
        if (self._folder / self._blob).exists():
            return self._sources[0] if self._sources else None
        try:
            async with asyncio.timeout(timeout_s):
                with reserved(self._folder, self._blob):
                    return await self._download()
        except TimeoutError:
            sender = short(self._sources[0]) if len(self._sources) == 1 else "the peers"
            self.failures.append(UnreachableError(f"{sender} did not send the weights in time"))
            return None
        except OSError as error:
            raise P2PTrainError(
                f"weights cannot be written to {self._folder}: {error.strerror}", "make room on the disk"
            ) from None
        finally:
            for _, request in self._unread.values():
                await request.aclose()

    async def _download(self) -> PeerId | None:
        digests = await self._find_source()
        if digests is None:
            return None
        await asyncio.to_thread(clear_parts, self._folder)
        self._partial = await asyncio.to_thread(
            PartialBlob, self._folder, self._blob, self._size_bytes, digests
        )
        try:
            self._scheduler = ChunkScheduler(self._partial.missing)
            await self._download_chunks()
            if not self._scheduler.done:
                return None
            await asyncio.to_thread(self._partial.finish)
        finally:
            self._partial.close()
        self._transport.chunk_lists.remember(self._blob, self._size_bytes, b"".join(self._partial.digests))
        most = self._delivered.most_common(1)
        return most[0][0] if most else self._waiting[0]

    async def _find_source(self) -> list[bytes] | None:
        """Move the first source that replies to the front, and return its result from `_first_request`."""
        unasked = deque(self._sources)
        asked: dict[asyncio.Task[list[bytes]], PeerId] = {}
        try:
            while unasked or asked:
                if unasked:
                    source = unasked.popleft()
                    asked[asyncio.create_task(self._first_request(source))] = source
                done, _ = await asyncio.wait(
                    asked, timeout=NEXT_SOURCE_S if unasked else None, return_when=asyncio.FIRST_COMPLETED
                )
                for task in done:
                    source = asked.pop(task)
                    self._waiting.remove(source)
                    with self._recording_failure(source):
                        digests = task.result()
                        self._waiting.appendleft(source)
                        return digests
            return None
        finally:
            await cancel_all(asked)

    async def _first_request(self, source: PeerId) -> list[bytes]:
        """Return the chunk hashes, or request a single-chunk blob directly and return no hashes.

        Only the headers are awaited, so a slow link does not cause a second download from the next source.
        """
        if not self._single_chunk or self._cap.is_blocked:  # if blocked, fail before any weights are sent
            return await self._request_chunk_list(source)
        self._unread[source] = await self._request_range(source, range(self._size_bytes))
        return []

    async def _request_range(
        self, source: PeerId, span: range, *, is_extra: bool = False
    ) -> tuple[aiohttp.ClientResponse, AsyncExitStack]:
        """Request a byte range and check the headers. The caller closes the stack, which ends the request."""
        wanted = f"{span.start}-{span.stop - 1}"
        headers = {"Range": f"bytes={wanted}"} | (EXTRA if is_extra else {})
        async with AsyncExitStack() as on_error:
            request = self._transport.download(source, f"/blob/{self._blob}", headers)
            response = await on_error.enter_async_context(request)
            same_size = response.headers.get("Content-Range") == f"bytes {wanted}/{self._size_bytes}"
            if self._single_chunk and response.status in (206, 404) and not same_size:
                # The chunk list proves whose size is wrong.
                await self._request_chunk_list(source)
            _check_response(response, 206, len(span), source)
            if EXTRA_HEADER in response.headers:
                self._offers_extras = source
            return response, on_error.pop_all()

    async def _request_chunk_list(self, source: PeerId, headers: dict[str, str] | None = None) -> list[bytes]:
        """Return the chunk hashes, verified against the id. Reads no more than the size allows."""
        async with self._transport.download(source, f"/blob/{self._blob}/chunks", headers) as response:
            size_bytes = _claimed_size(response, self._size_bytes)
            expected = chunk_count(size_bytes) * DIGEST_BYTES
            _check_response(response, 200, expected, source)
            data = await response.content.readexactly(expected)
        self._transport.traffic.add("blobs_down", source, len(data))
        await self._cap.pay(len(data))
        digests = [data[at : at + DIGEST_BYTES] for at in range(0, expected, DIGEST_BYTES)]
        if blob_id(size_bytes, digests) != self._blob:
            raise RemoteProtocolError(Offence.WRONG_BYTES, "the chunk hashes do not match the blob's id")
        if size_bytes != self._size_bytes:
            raise WeightsError("the size of the weights differs from the offer")
        return digests

    async def _download_chunks(self) -> None:
        """Download from several sources until the blob is complete or all have failed."""
        count = self._cap.streams(min(SOURCES_AT_ONCE, len(self._waiting)), STREAM_BYTES_PER_S)
        workers = {asyncio.create_task(self._use_sources()) for _ in range(count)}
        extras = asyncio.create_task(self._add_extras(count))
        pending = {*workers, extras}
        try:
            while pending & workers and not self._scheduler.done:
                done, pending = await asyncio.wait(pending, timeout=1.0, return_when=asyncio.FIRST_COMPLETED)
                for worker in done:
                    worker.result()
                if self._waiting:
                    self._scheduler.drop_silent(loop_time())
        finally:
            await cancel_all({*workers, extras})

    async def _add_extras(self, connections: int) -> None:
        """Open extra connections whenever the download is slow, if neither end's limit is the cause."""
        while not self._scheduler.done:
            before, since = self._received, loop_time()
            await asyncio.sleep(GRACE_S)
            rate = (self._received - before) / (loop_time() - since)
            left = len(self._partial.missing) * limits.BLOB_CHUNK_BYTES - self._received
            is_slow = 0 < rate < min(connections * SLOW_BYTES_PER_S, left / SLOW_LEFT_S)
            count = min(
                self._cap.streams(CONNECTIONS_MAX, STREAM_BYTES_PER_S), left // limits.BLOB_CHUNK_BYTES
            )
            if is_slow and count > connections and self._offers_extras and not self._cap.is_reached():
                await self._use_extras(self._offers_extras, count - connections)
                await asyncio.sleep(EXTRA_AGAIN_S)

    async def _use_extras(self, source: PeerId, count: int) -> None:
        """Download on extra connections until all have failed, which is not held against the source."""
        try:
            await self._request_chunk_list(source, EXTRA)  # a refusal later would cut another's range short
        except (*CONNECTION_ERRORS, asyncio.IncompleteReadError):
            return
        extras = {asyncio.create_task(self._use_extra(source)) for _ in range(count)}
        try:
            await asyncio.gather(*extras)
        finally:
            await cancel_all(extras)

    async def _use_extra(self, source: PeerId) -> None:
        # Wrong bytes end it too. The source's first connection then gets that chunk, and reports the lie.
        with suppress(P2PTrainError, aiohttp.ClientError, ConnectionError):
            while not self._scheduler.done and self._offers_extras == source:
                assignment = self._scheduler.assign(source, loop_time())
                await (
                    self._run_assignment(assignment, is_extra=True) if assignment else asyncio.sleep(TICK_S)
                )

    async def _use_sources(self) -> None:
        """Download from one source, and move on to the next when it fails."""
        while self._waiting and not self._scheduler.done:
            source = self._waiting.popleft()
            with self._recording_failure(source):
                while not self._scheduler.done:
                    assignment = self._scheduler.assign(source, loop_time())
                    await (self._run_assignment(assignment) if assignment else asyncio.sleep(TICK_S))

    async def _run_assignment(self, assignment: ChunkAssignment, *, is_extra: bool = False) -> None:
        """Download a range, unless another source takes it over."""
        try:
            async with asyncio.timeout(None) as limit:
                assignment.abandon = lambda: None if limit.expired() else limit.reschedule(loop_time())
                await self._download_range(assignment, is_extra=is_extra)
        except TimeoutError:
            if not assignment.lost:
                raise UnreachableError(
                    f"{short(assignment.source)} stopped sending weights: no answer"
                ) from None
        finally:
            self._scheduler.end(assignment, loop_time())

    async def _download_range(self, assignment: ChunkAssignment, *, is_extra: bool) -> None:
        span = self._partial.span(range(assignment.next, assignment.stop))
        source = assignment.source
        unread = self._unread.pop(source, None)
        response, request = unread or await self._request_range(source, span, is_extra=is_extra)
        async with request:
            while assignment.next < assignment.stop:
                chunk = await self._read_chunk(response, assignment)
                await asyncio.to_thread(self._partial.write, assignment.next, chunk)
                assignment.record_chunk()
                self._delivered[source] += 1
                self._delivered_since_failure[source] += 1

    async def _read_chunk(self, response: aiohttp.ClientResponse, assignment: ChunkAssignment) -> bytearray:
        length = len(self._partial.span(range(assignment.next, assignment.next + 1)))
        chunk = bytearray()
        while len(chunk) < length:
            piece = await response.content.read(length - len(chunk))
            if not piece:
                raise ConnectionError("the reply ended early")
            chunk += piece
            self._received += len(piece)
            assignment.record_bytes(len(piece), float("inf"))  # waiting for the local limit is not silence
            self._transport.traffic.add("blobs_down", assignment.source, len(piece))
            await self._cap.pay(len(piece))
            assignment.record_bytes(0, loop_time())
        return chunk

    @contextmanager
    def _recording_failure(self, source: PeerId) -> Iterator[None]:
        """Record a source's failure. It is queued again if it made progress and did not lie."""
        try:
            yield
        except RemoteProtocolError as error:
            self.failures.append(error)
            del self._delivered[source]
            self._offers_extras = None
            self._lied(source, error)
            return
        except (RefusedError, UnreachableError) as error:
            self.failures.append(error)
        except (aiohttp.ClientError, ConnectionError, asyncio.IncompleteReadError) as error:
            reason = f"{short(source)} stopped sending weights: {explain(error)}"
            self.failures.append(UnreachableError(reason))
        else:
            return
        if self._delivered_since_failure.pop(source, 0):
            self._waiting.append(source)


def _claimed_size(response: aiohttp.ClientResponse, offered: int) -> int:
    """Return the size the source claims, which its hashes must prove, or else the offered size."""
    claimed = response.headers.get(SIZE_HEADER, "")
    return min(int(claimed), limits.BLOB_BYTES_MAX) if re.fullmatch("[0-9]{1,12}", claimed) else offered


def _check_response(response: aiohttp.ClientResponse, status: int, length: int, source: PeerId) -> None:
    if response.status != status:
        raise RefusedError(f"{short(source)} {REFUSALS.get(response.status, 'does not serve these weights')}")
    if response.content_length != length:
        raise RemoteProtocolError(Offence.WRONG_BYTES, "the blob's size differs from the announced size")


class Liars:
    """Remembers which peers sent wrong bytes for a blob, so they are not asked again after a ban ends."""

    def __init__(self) -> None:
        self._liars: dict[BlobId, dict[PeerId, None]] = {}

    def add(self, blob: BlobId, peer: PeerId) -> None:
        liars = self._liars.get(blob, {})
        remember(self._liars, blob, liars, limits.REPORTS_MAX)
        remember(liars, peer, None, LIARS_MAX)

    def without(self, blob: BlobId, sources: Iterable[PeerId]) -> tuple[PeerId, ...]:
        """Return the sources that have not lied about this blob, in order."""
        liars = self._liars.get(blob, ())
        return tuple(source for source in sources if source not in liars)
