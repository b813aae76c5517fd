"""Which source brings which chunks of a blob, and who takes over from a slow one. Pure: time is given.

Blobs that are partly here: `<id>.part`, resumed when somebody goes on, cleared away when nobody does.

What a partial blob is worth is found out by hashing it, so no second file can disagree with it, any
number of sources may have written it, and a process that was killed loses no chunk that it had kept.
"""

import errno
import os
import shutil
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import datetime
from pathlib import Path

from p2ptrain.net.trust.certificates import wall_clock
from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import LocalProtocolError, Offence, RemoteProtocolError
from p2ptrain.protocol.types import BlobId, PeerId, Seconds, chunk_digest

PARTS_MAX = 4
"""Partial blobs that nobody writes: twice as many as are fetched at once (guess)."""

PARTS_BYTES_MAX = limits.BLOB_BYTES_MAX
"""All of them together: the largest blob can still be resumed."""

PART_AGE_MAX_S: Seconds = 24 * 3600
"""Nobody offers weights of yesterday (guess)."""

_in_use: set[Path] = set()
"""What this process writes now; the lock of the home keeps other processes away."""


def part_path(folder: Path, blob: BlobId) -> Path:
    """Return where the beginnings of a blob are."""
    return folder / f"{blob}.part"


@contextmanager
def reserved(folder: Path, blob: BlobId) -> Iterator[None]:
    """Hold a partial blob against `clear_parts` and a second writer.

    Raises:
        LocalProtocolError: it is being written.
    """
    path = part_path(folder, blob)
    if path in _in_use:
        raise LocalProtocolError(f"blob {blob} is fetched twice at once")
    _in_use.add(path)
    try:
        yield
    finally:
        _in_use.discard(path)


def clear_parts(folder: Path, now: datetime | None = None) -> None:
    """Delete partial blobs that nobody writes, but for the latest `PARTS_MAX` of a day.

    Args:
        folder: where they are.
        now: by the wall clock, as the times of files are.
    """
    seconds = (now or wall_clock()).timestamp()
    found = []
    for path in folder.glob("*.part"):
        with suppress(FileNotFoundError):
            found.append((path.stat(), path))
    count = size = 0
    for stat, path in sorted(found, key=lambda one: one[0].st_mtime, reverse=True):
        if path in _in_use:
            continue
        fits = count < PARTS_MAX and size + stat.st_size <= PARTS_BYTES_MAX
        if fits and seconds - stat.st_mtime <= PART_AGE_MAX_S:
            count += 1
            size += stat.st_size
        else:
            with suppress(OSError):  # it will be tried again
                path.unlink()


class Partial:
    """A blob that is being written; its methods may be called from several threads.

    Args:
        folder: where `<id>.part` is, and `<id>` will be.
        blob: the id.
        size_bytes: of the whole.
        digests: of its chunks; they lead to the id.

    missing: chunks that were not there when it was opened, in order.

    Raises:
        OSError: the file cannot be written, or the disk has no room for what is missing.
    """

    def __init__(self, folder: Path, blob: BlobId, size_bytes: int, digests: Sequence[bytes]) -> None:
        self._path = part_path(folder, blob)
        self._whole = folder / blob
        self._size_bytes = size_bytes
        self._digests = digests
        self._lock = threading.Lock()
        self._path.touch()
        self._file = self._path.open("r+b", buffering=0)
        self.missing = [index for index in range(len(digests)) if not self._holds(index)]
        if shutil.disk_usage(folder).free < len(self.missing) * limits.BLOB_CHUNK_BYTES:
            self._file.close()
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def span(self, chunks: range) -> range:
        """Return the bytes of these chunks."""
        step = limits.BLOB_CHUNK_BYTES
        return range(chunks.start * step, min(chunks.stop * step, self._size_bytes))

    def write(self, index: int, chunk: bytes | bytearray) -> None:
        """Keep a chunk: once this returns, it survives the process.

        Raises:
            RemoteProtocolError: it is not the one that the id means.
            OSError: it cannot be written.
        """
        if chunk_digest(chunk) != self._digests[index]:
            raise RemoteProtocolError(Offence.WRONG_BYTES, f"chunk {index} does not match its hash")
        rest = memoryview(chunk)
        with self._lock:
            self._file.seek(index * limits.BLOB_CHUNK_BYTES)
            while rest:
                rest = rest[self._file.write(rest) :]

    def finish(self) -> None:
        """Give the blob its name: every chunk was kept."""
        with self._lock:
            self._file.truncate(self._size_bytes)
            os.fsync(self._file.fileno())
            self._file.close()
        self._path.replace(self._whole)

    def close(self) -> None:
        """Keep what is there for another time."""
        with self._lock:  # a number closed under a thread that writes could name another file
            self._file.close()

    def _holds(self, index: int) -> bool:
        span = self.span(range(index, index + 1))
        self._file.seek(span.start)
        chunk = self._file.read(len(span))
        return len(chunk) == len(span) and chunk_digest(chunk) == self._digests[index]


RANGE_CHUNKS = 16
"""One request: small enough to come from different sources, large enough not to wait for each."""

PATIENCE_S: Seconds = 1.0
"""A source is not judged sooner, and is left alone if it needs no longer (guess)."""

SILENT_S: Seconds = 3.0
"""Who gives nothing for so long loses all of its range, if another source has time (guess)."""

REPLACED_S: Seconds = 15.0
"""Who gives nothing for so long makes room for a source that was not asked yet (guess)."""

FASTER = 2.0
"""A chunk that is on its way is fetched again if that takes less than half of the time (guess)."""


class Work:
    """A run of chunks that one source was asked for.

    next: the chunk that is on its way. stop: the first one that is not wanted of it; comes nearer when
    another source takes chunks over. lost: another source has taken everything. abandon: is called then.
    """

    def __init__(self, source: PeerId, chunks: range, now: Seconds) -> None:
        self.source = source
        self.next = chunks.start
        self.stop = chunks.stop
        self.lost = False
        self.abandon: Callable[[], None] = lambda: None
        self._begun = self._heard = now
        self._bytes = 0
        self._kept = 0

    def hear(self, count: int, now: Seconds) -> None:
        """Bytes came."""
        self._bytes += count
        self._heard = now

    def keep(self) -> None:
        """The chunk that was on its way is here."""
        self.next += 1
        self._kept += 1

    def rate(self, now: Seconds) -> float:
        """Return the bytes a second since it was asked."""
        return self._bytes / max(now - self._begun, 1e-3)

    def bytes_left(self) -> int:
        """Return how many bytes are to come, at most."""
        begun = self._bytes - self._kept * limits.BLOB_CHUNK_BYTES
        return max(0, (self.stop - self.next) * limits.BLOB_CHUNK_BYTES - begun)

    def silent_s(self, now: Seconds) -> Seconds:
        """Return for how long nothing came."""
        return now - self._heard

    def seconds_left(self, now: Seconds) -> Seconds:
        """Return how long the rest will take; infinite for a silent source, 0 when it is too early to say."""
        if self.silent_s(now) >= SILENT_S:
            return float("inf")
        if not self._bytes or now - self._begun < PATIENCE_S:
            return 0.0
        return self.bytes_left() / self.rate(now)


class Plan:
    """The chunks of a blob that are not here yet.

    Args:
        missing: their numbers, in order.
    """

    def __init__(self, missing: Iterable[int]) -> None:
        self._free = list(missing)
        self._works: list[Work] = []
        self._rates: dict[PeerId, float] = {}

    @property
    def done(self) -> bool:
        """Whether every chunk is here."""
        return not self._free and not self._works

    def take(self, source: PeerId, now: Seconds) -> Work | None:
        """Give a source something to do: what nobody does, or what another one does too slowly."""
        chunks = self._next_free() or self._take_over(source, now)
        if not chunks:
            return None
        work = Work(source, chunks, now)
        self._works.append(work)
        return work

    def end(self, work: Work, now: Seconds) -> None:
        """A source is finished, gave up, or lost its work; whatever is missing becomes free."""
        self._rates[work.source] = work.rate(now)
        if work in self._works:
            self._works.remove(work)
            self._free = sorted([*self._free, *range(work.next, work.stop)])

    def drop_silent(self, now: Seconds) -> None:
        """Abandon the work of sources that have been silent for `REPLACED_S`."""
        for work in self._works:
            if work.silent_s(now) >= REPLACED_S:
                work.abandon()

    def _next_free(self) -> range:
        free = self._free
        count = 0
        while count < min(RANGE_CHUNKS, len(free)) and free[count] == free[0] + count:
            count += 1
        if not count:
            return range(0)
        chunks = range(free[0], free[0] + count)
        del free[:count]
        return chunks

    def _take_over(self, source: PeerId, now: Seconds) -> range:
        if not self._works:
            return range(0)
        slowest = max(self._works, key=lambda work: work.seconds_left(now))
        left_s = slowest.seconds_left(now)
        if left_s < PATIENCE_S:
            return range(0)
        if left_s == float("inf"):
            return self._take_all(slowest)
        theirs = slowest.rate(now)
        mine = self._rates.get(source, theirs)
        share = int((slowest.stop - slowest.next - 1) * mine / (mine + theirs))
        if share:
            slowest.stop -= share
            return range(slowest.stop, slowest.stop + share)
        count = slowest.stop - slowest.next
        if FASTER * count * limits.BLOB_CHUNK_BYTES < left_s * mine:
            return self._take_all(slowest)
        return range(0)

    def _take_all(self, work: Work) -> range:
        self._works.remove(work)
        work.lost = True
        work.abandon()
        return range(work.next, work.stop)
