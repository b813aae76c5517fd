"""Executes `Reduce`, a ring all-reduce: each peer reads from its predecessor and writes to its successor.

The values are split into one chunk per peer. Each chunk circles the ring once to be summed and once more to
be distributed, so each peer sends 2 (n - 1) / n of the values, which is optimal (Patarasuk and Yuan 2009).
Chunks move in pieces, so that adding overlaps with transfer. Each sum is computed once and then forwarded, so
all peers end up with identical bits.

Headers with each peer's size and weight precede the values. A peer that detects a failure passes the silent
peer's id around the ring, so the others need not wait for their own timeouts.
"""

import asyncio
import math
import re
import struct
import sys
from collections.abc import Callable
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from p2ptrain.coordination.bookkeeping import even_ranges
from p2ptrain.coordination.robust_mixing import bounded
from p2ptrain.daemon.training.trainer import TrainerProcess
from p2ptrain.net.event_loop import cancel_all, loop_time
from p2ptrain.net.streams import (
    PIECE_BYTES,
    StreamAbortedError,
    StreamReader,
    Streams,
    StreamWriter,
    TransfersBlockedError,
)
from p2ptrain.protocol.effects import Reduce
from p2ptrain.protocol.errors import P2PTrainError, RemoteProtocolError
from p2ptrain.protocol.inputs import Input, Reduced, ReduceFailed
from p2ptrain.protocol.types import PeerId, Ranges, Seconds, peer_from_text, peer_text, short
from p2ptrain.trainer.process.messages import ExportValues, ImportValues

RING_NAME = re.compile("[0-9a-f]{32}")
"""A ring's name becomes part of file and stream names."""

PIECE_VALUES = PIECE_BYTES // 4

GRACE_S: Seconds = 1.0
"""After losing its successor, a peer waits this long for the reason to come around the ring (guess)."""

STALLS = 3
"""A live peer stalls the ring if it sends no whole piece within this many silence timeouts."""

HEAD = struct.Struct(">Qd16s")
SILENT = "silent "
"""Precedes the silent peer's id in a stream's abort message."""

UNABLE = "unable: "
"""Precedes the reason why the sender itself cannot contribute."""

Values = NDArray[np.float32]


class RingPosition(NamedTuple):
    """This node's rank in a ring, and the parameters that all its peers must agree on."""

    group: tuple[PeerId, ...]
    rank: int
    name: str
    silence_s: Seconds
    ranges: Ranges = ()

    @property
    def before(self) -> PeerId:
        return self.group[self.rank - 1]

    @property
    def after(self) -> PeerId:
        return self.group[(self.rank + 1) % len(self.group)]

    @property
    def digest(self) -> bytes:
        """A hash that reveals disagreement about the group or ranges."""
        return sha256(b"".join(self.group) + repr(self.ranges).encode()).digest()[:16]

    def offer(self, streams: Streams) -> StreamWriter:
        """Open the stream to the successor, or raise P2PTrainError."""
        return streams.offer(f"ring-{self.name}", self.after, self.silence_s)


class RingError(P2PTrainError):
    """The all-reduce failed. `silent` is the peer that sent nothing, if known."""

    def __init__(self, message: str, silent: PeerId | None = None) -> None:
        super().__init__(message)
        self.silent = silent


async def reduce(
    effect: Reduce, streams: Streams, trainer: TrainerProcess, folder: Path, feed: Callable[[Input], None]
) -> None:
    """Export values from the trainer to a file, average it over a ring, and import the result."""
    if not RING_NAME.fullmatch(effect.name):
        return feed(ReduceFailed(effect.tag, "invalid ring name"))
    started, file = loop_time(), folder / f"{effect.name}.ring"
    try:
        await _reduce(effect, streams, trainer, file)
    except RingError as error:
        feed(ReduceFailed(effect.tag, error.message, error.silent))
    except P2PTrainError as error:
        feed(ReduceFailed(effect.tag, error.message))
    except OSError as error:
        feed(ReduceFailed(effect.tag, f"the values cannot be read: {error.strerror}"))
    else:
        feed(Reduced(effect.tag, loop_time() - started))
    finally:
        with suppress(OSError):
            file.unlink()


async def _reduce(effect: Reduce, streams: Streams, trainer: TrainerProcess, file: Path) -> None:
    group, me = effect.group, streams.me
    distinct = len(dict.fromkeys(group)) == len(group)
    if not distinct or len(group) < 2 or me not in group:
        raise RingError("invalid ring for this peer")
    position = RingPosition(group, group.index(me), effect.name, effect.silence_s, effect.ranges)
    try:
        await trainer.move(ExportValues(effect.tag, effect.ref, str(file), effect.ranges))
    except P2PTrainError as error:
        with suppress(P2PTrainError):  # tell the ring, so that the others do not wait for this node
            position.offer(streams).abort(f"{UNABLE}{error.message}")
        raise
    if sys.platform == "win32":  # it cannot delete a mapped file, and a failed stream may still hold a part
        values = await asyncio.to_thread(np.fromfile, file, np.float32)
        await average(streams, position, values, effect.weight)
        await asyncio.to_thread(values.tofile, file)
    else:
        await average(streams, position, _mapped(file), effect.weight)
    await trainer.move(ImportValues(effect.tag, effect.out, str(file), effect.ranges))


def _mapped(file: Path) -> Values:
    return np.memmap(file, np.float32, "r+") if file.stat().st_size else np.zeros(0, np.float32)


async def average(streams: Streams, position: RingPosition, values: Values, weight: float) -> None:
    """Replace `values` with sum(weight * values) / sum(weight) over the group.

    Args:
        streams: this node's streams.
        position: in a ring of at least two peers.
        values: finite, of shape (count,). They are unusable after a failure.
        weight: non-negative, and positive for at least one peer. See `bounded`.

    Raises:
        RingError: a peer failed or has another size, or the mean is not finite.
    """
    try:
        writer = position.offer(streams)
    except P2PTrainError as error:
        raise RingError(error.message) from None
    ring = _Ring(position, values, weight, writer)
    try:
        async with streams.read(position.before, f"ring-{position.name}", position.silence_s) as reader:
            await ring.run(reader)
    except RingError as error:
        writer.abort(f"{SILENT}{peer_text(error.silent)}" if error.silent else error.message)
        raise
    except asyncio.CancelledError:
        writer.abort("the peer is stopping")
        raise


class _Ring:
    def __init__(self, position: RingPosition, values: Values, weight: float, writer: StreamWriter) -> None:
        self._position = position
        self._values = values
        self._weight = weight
        self._writer = writer
        self._chunks = even_ranges(len(values), len(position.group))
        self._headers: list[bytes] = []
        self._received = 0
        self._progress = asyncio.Event()

    async def run(self, reader: StreamReader) -> None:
        """Receive and send until both are done, or one fails."""
        receiving = asyncio.create_task(self._receive(reader))
        sending = asyncio.create_task(self._send())
        losing = asyncio.create_task(self._writer.lost())
        tasks = (receiving, sending, losing)
        try:
            while not (receiving.done() and (sending.done() or losing.done())):
                left = [task for task in tasks if not task.done()]
                await asyncio.wait(left, return_when=asyncio.FIRST_COMPLETED)
                if receiving.done():
                    self._check(receiving)  # with a complete result, a failed send only affects later peers
                elif losing.done() or (sending.done() and sending.exception()):
                    await asyncio.wait((receiving,), timeout=GRACE_S)
                    if not receiving.done():
                        raise RingError(f"{short(self._position.after)} is gone", self._position.after)
            self._check(receiving)
        finally:
            await cancel_all(tasks)

    def _check(self, receiving: asyncio.Task[None]) -> None:
        """Convert a receive failure into a RingError that names the responsible peer."""
        before = self._position.before
        try:
            receiving.result()
        except StreamAbortedError as error:
            silent = self._blamed(error.message)
            reason = f"{short(silent)} is silent, according to {short(before)}" if silent else error.message
            raise RingError(reason, silent) from None
        except RemoteProtocolError as error:
            raise RingError(f"{short(before)} violated the protocol: {error.detail}", before) from None
        except TimeoutError:
            raise RingError("the ring has stalled") from None
        except TransfersBlockedError as error:
            raise RingError(error.message) from None
        except RingError:
            raise
        except P2PTrainError as error:
            raise RingError(error.message, before) from None

    def _blamed(self, reason: str) -> PeerId | None:
        """Return the other ring member that an abort message blames. The claim is unverified."""
        if reason.startswith(UNABLE):
            return self._position.before
        try:
            peer = peer_from_text(reason.removeprefix(SILENT))
        except ValueError:
            return None
        group, rank = self._position.group, self._position.rank
        return peer if peer in group and peer != group[rank] else None

    # -- receiving -----------------------------------------------------------------------------------

    async def _receive(self, reader: StreamReader) -> None:
        count, rank = len(self._position.group), self._position.rank
        stalled_s = STALLS * self._position.silence_s
        await reader.open()
        for _ in range(count - 1):
            async with asyncio.timeout(stalled_s):
                self._headers.append(await reader.read(HEAD.size))
            self._progress.set()
        self._scale()
        for turn in range(2 * (count - 1)):
            start, end = self._chunks[(rank - 1 - turn) % count]
            for at in range(start, end, PIECE_VALUES):
                piece = np.empty(min(PIECE_VALUES, end - at), np.float32)
                async with asyncio.timeout(stalled_s):
                    await reader.read_into(piece.data.cast("B"))
                self._accumulate(at, piece, turn - (count - 2))
        async with asyncio.timeout(stalled_s):
            await reader.expect_end()

    def _scale(self) -> None:
        """Validate all headers, and scale the local values by this node's share of the weight."""
        weights = [0.0] * len(self._position.group)
        weights[self._position.rank] = self._weight
        for turn, header in enumerate(self._headers):
            size, weight, digest = HEAD.unpack(header)
            at = (self._position.rank - 1 - turn) % len(weights)
            if size != len(self._values) or digest != self._position.digest:
                raise RingError(f"{short(self._position.group[at])} has a different size or ring")
            if not 0 <= weight < math.inf:
                raise RingError(f"{short(self._position.group[at])} has the invalid weight {weight}")
            weights[at] = weight
        weights = bounded(weights)
        mine, total = weights[self._position.rank], math.fsum(weights)
        if not 0 < total < math.inf:
            raise RingError("the total weight is zero or not finite")
        if mine == 0:
            self._values[:] = 0
        else:
            self._values *= np.float32(mine / total)
        self._received = 1
        self._progress.set()

    def _accumulate(self, at: int, piece: Values, left: int) -> None:
        """Add a piece (`left` <= 0) or store a finished one. `left` is 0 in the last summing step."""
        target = self._values[at : at + len(piece)]
        if left <= 0:
            target += piece
        else:
            target[:] = piece
        if left >= 0 and not np.isfinite(target).all():
            raise RingError("the mean is not finite")
        self._received += len(piece)
        self._progress.set()

    # -- sending -------------------------------------------------------------------------------------

    async def _send(self) -> None:
        count, rank, writer = len(self._position.group), self._position.rank, self._writer
        await writer.write(HEAD.pack(len(self._values), self._weight, self._position.digest))
        for turn in range(count - 2):
            while len(self._headers) <= turn:
                await self._more()
            await writer.write(self._headers[turn])
        start, end = self._chunks[rank]
        sent = start - end + 1  # the local chunk only waits for scaling
        for turn in range(2 * (count - 1)):
            start, end = self._chunks[(rank - turn) % count]
            for at in range(start, end, PIECE_VALUES):
                to = min(at + PIECE_VALUES, end)
                sent += to - at
                while self._received < max(1, sent):
                    await self._more()
                await writer.write(self._values[at:to].data)
        await writer.end()

    async def _more(self) -> None:
        """Wait until something more has been received."""
        self._progress.clear()
        await self._progress.wait()
