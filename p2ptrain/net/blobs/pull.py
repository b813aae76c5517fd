"""Downloads the pieces of rounds: many small blobs, each in one request on a connection that stays open.

A piece is verified as a whole and is not flushed to the disk, because a restart verifies those it keeps.

On a long line with loss, TCP carries a fraction of the line's speed in each connection. After a slow piece,
that source's next ones are therefore split over several connections.
"""

import asyncio
import contextlib
from collections import deque
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path
from weakref import WeakValueDictionary

import aiohttp

from p2ptrain.net.blobs.chunks import SILENT_S
from p2ptrain.net.blobs.fetch import REFUSALS, Lied, fetch_from_any
from p2ptrain.net.event_loop import cancel_all, loop_time
from p2ptrain.net.reach.client import CONNECTION_ERRORS, explain
from p2ptrain.net.transport import Transport
from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import (
    Offence,
    P2PTrainError,
    RefusedError,
    RemoteProtocolError,
    UnreachableError,
    WeightsError,
)
from p2ptrain.protocol.types import BlobId, PeerId, Seconds, hash_blob, short
from p2ptrain.system import portable

LARGE_BYTES = 32 * limits.MIB
"""A larger piece is downloaded like weights: from several sources, chunk by chunk."""

PULLS_PER_SOURCE = 2
"""A contribution and a mean. Further pulls wait, since each would take another connection."""

SPLIT_INTO = 3
SPLIT_BYTES_MIN = 96 * limits.KIB
"""A smaller piece takes a few round trips either way."""

SLOW_S: Seconds = 1.0
FAST_S: Seconds = 0.3
"""A source counts as slow after a piece that took the first time, until one takes less than the second."""

SLOW_SOURCES_MAX = 5
"""With more, no piece is split. Their connections fill the line together, or it is the line that is slow."""

SLOW_KEPT_S: Seconds = 3600.0
"""A source that has left is forgotten after the longest wait for a round."""


class _Attempt:
    """The bytes that one source has sent."""

    def __init__(self, source: PeerId) -> None:
        self.source = source
        self.parts: list[bytearray] = []
        self._seen, self._seen_at = 0, loop_time()

    def is_late(self, size_bytes: int, deadline: Seconds) -> bool:
        """Return whether the rate since the last call would miss the deadline."""
        now, received = loop_time(), sum(map(len, self.parts))
        rate = (received - self._seen) / max(now - self._seen_at, 1e-3)
        self._seen, self._seen_at = received, now
        return received + rate * (deadline - now) < size_bytes


class Puller:
    """Downloads pieces to `folder`, each to a file named after its id."""

    def __init__(self, transport: Transport, folder: Path) -> None:
        self._transport, self._folder = transport, folder
        self._turns: WeakValueDictionary[PeerId, asyncio.Semaphore] = WeakValueDictionary()
        self._locks: WeakValueDictionary[BlobId, asyncio.Lock] = WeakValueDictionary()
        self._slow: dict[PeerId, Seconds] = {}

    async def pull(
        self, sources: Sequence[PeerId], blob: BlobId, size_bytes: int, timeout_s: Seconds, lied: Lied
    ) -> None:
        """Download a piece unless it is here. The next source is asked only if one fails or stalls.

        Raises:
            P2PTrainError: no source delivered it in time, or it cannot be written.
        """
        deadline = loop_time() + timeout_s
        try:
            async with asyncio.timeout_at(deadline), self._locks.setdefault(blob, asyncio.Lock()):
                if self._has(blob, size_bytes):
                    return
                if size_bytes <= LARGE_BYTES:
                    await self._pull_whole(sources, blob, size_bytes, deadline, lied)
                    return
                self._folder.mkdir(exist_ok=True)
                await fetch_from_any(
                    self._transport, sources, blob, size_bytes, self._folder, timeout_s, lied
                )
        except TimeoutError:
            raise UnreachableError("the piece did not arrive in time") from None
        except OSError as error:
            raise P2PTrainError(f"the piece cannot be written: {error.strerror}") from None

    def _has(self, blob: BlobId, size_bytes: int) -> bool:
        try:
            held = (self._folder / blob).stat().st_size
        except FileNotFoundError:
            return False
        if held != size_bytes:
            raise WeightsError("the size of the piece differs from the offer")
        return True

    async def _pull_whole(
        self, sources: Sequence[PeerId], blob: BlobId, size_bytes: int, deadline: Seconds, lied: Lied
    ) -> None:
        """A source that stalls keeps its request: the next one may not have the piece yet."""
        unasked, failures = deque(dict.fromkeys(sources)), list[str]()
        running: dict[asyncio.Task[None], _Attempt] = {}
        patience_s = min(SILENT_S, (deadline - loop_time()) / 3)
        try:
            while unasked or running:
                are_late = [one.is_late(size_bytes, deadline) for one in running.values()]
                if unasked and all(are_late):
                    attempt = _Attempt(unasked.popleft())
                    running[asyncio.create_task(self._receive(attempt, blob, size_bytes))] = attempt
                done, _ = await asyncio.wait(
                    running, timeout=patience_s if unasked else None, return_when=asyncio.FIRST_COMPLETED
                )
                for task in done:
                    attempt = running.pop(task)
                    try:
                        task.result()
                        return await asyncio.to_thread(self._store, blob, attempt.parts)
                    except RemoteProtocolError as error:
                        failures.append(f"{short(attempt.source)} sent wrong bytes")
                        lied(attempt.source, error)
                    except P2PTrainError as error:
                        failures.append(error.message)
        finally:
            await cancel_all(running)
        raise UnreachableError("; ".join(failures) or "no peer has the piece")

    async def _receive(self, attempt: _Attempt, blob: BlobId, size_bytes: int) -> None:
        source = attempt.source
        try:
            async with self._turns.setdefault(source, asyncio.Semaphore(PULLS_PER_SOURCE)):
                await self._transport.bandwidth.down.pay(0)  # if transfers are blocked, nothing is requested
                await self._receive_parts(attempt, blob, size_bytes)
        except (aiohttp.ClientError, OSError) as error:
            raise UnreachableError(f"{short(source)} did not send the piece: {explain(error)}") from None

    async def _receive_parts(self, attempt: _Attempt, blob: BlobId, size_bytes: int) -> None:
        source, began = attempt.source, loop_time()
        count = self._connections(source, size_bytes)
        spans = [range(*ends) for ends in pairwise(size_bytes * at // count for at in range(count + 1))]
        attempt.parts = [bytearray() for _ in spans]
        requests = [
            asyncio.create_task(self._receive_part(source, blob, size_bytes, span, part))
            for span, part in zip(spans, attempt.parts, strict=True)
        ]
        try:
            await asyncio.gather(*requests)
        except CONNECTION_ERRORS:
            self._slow.pop(source, None)  # it may have no room for more connections
            raise
        else:
            if loop_time() - began < FAST_S and size_bytes >= SPLIT_BYTES_MIN:
                self._slow.pop(source, None)
        finally:
            await cancel_all(requests)

    def _connections(self, source: PeerId, size_bytes: int) -> int:
        """Return how many connections to use. A relay halves the line already, and has few sessions."""
        self._slow = {peer: at for peer, at in self._slow.items() if loop_time() - at < SLOW_KEPT_S}
        if size_bytes < SPLIT_BYTES_MIN or source not in self._slow or len(self._slow) > SLOW_SOURCES_MAX:
            return 1
        is_limited = self._transport.bandwidth.down.is_reached()
        return 1 if is_limited or source in self._transport.relayed_peers() else SPLIT_INTO

    async def _receive_part(
        self, source: PeerId, blob: BlobId, size_bytes: int, span: range, data: bytearray
    ) -> None:
        transport, is_whole = self._transport, len(span) == size_bytes
        wanted = f"{span.start}-{span.stop - 1}"
        headers = None if is_whole else {"Range": f"bytes={wanted}"}
        async with transport.download(source, f"/blob/{blob}", headers) as response:
            if response.status != (200 if is_whole else 206):
                refusal = REFUSALS.get(response.status, "does not serve this piece")
                raise RefusedError(f"{short(source)} {refusal}")
            has_size = is_whole or response.headers.get("Content-Range") == f"bytes {wanted}/{size_bytes}"
            if response.content_length != len(span) or not has_size:  # its author may be the one who lied
                raise RefusedError(f"{short(source)} has a piece of another size")
            began = loop_time()
            while len(data) < len(span):
                if not (part := await response.content.read(len(span) - len(data))):
                    raise ConnectionError("the reply ended early")
                data += part
                transport.traffic.add("blobs_down", source, len(part))
                await transport.bandwidth.down.pay(len(part))
                if loop_time() - began > SLOW_S:  # noted at once, since it may miss its deadline
                    self._slow[source] = loop_time()

    def _store(self, blob: BlobId, parts: list[bytearray]) -> None:
        data = parts[0] if len(parts) == 1 else bytearray().join(parts)
        if hash_blob(data) != blob:
            raise RemoteProtocolError(Offence.WRONG_BYTES, "a piece does not match its id")
        self._folder.mkdir(exist_ok=True)
        part = self._folder / f"{blob}.{id(data)}.pulled"
        try:
            part.write_bytes(data)
            portable.move_blob(part, self._folder / blob)
        except OSError:
            with contextlib.suppress(OSError):
                part.unlink()
            raise
