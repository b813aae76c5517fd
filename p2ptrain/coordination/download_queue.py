"""Downloads offered weights a few at a time, with retries and backoff."""

import math
from collections.abc import Callable

from msgspec import Struct

from p2ptrain.coordination.bookkeeping import remember
from p2ptrain.coordination.contract import Context
from p2ptrain.protocol import limits
from p2ptrain.protocol.effects import Effect
from p2ptrain.protocol.messages import Offer
from p2ptrain.protocol.rate_limit import backoff
from p2ptrain.protocol.types import BlobId, PeerId, Seconds

TRIES = 3
WAITING_MAX = 256
"""Queue length; beyond it the oldest entries are dropped (guess)."""

PER_AUTHOR_MAX = 16
"""Queue entries per author, so that one peer cannot crowd out the others (guess)."""


RETRY_FIRST_S = 0.5
RETRY_DOUBLINGS_MAX = 4
"""A failed download is retried after 0.5, 1, 2 ... 8 s (guess)."""

TRIED_MAX = 64
"""Failed offers that are remembered."""


class QueuedDownload[T](Struct):
    """A queued download. `what` is the caller's note of its purpose."""

    author: PeerId
    offer: Offer
    what: T
    failures: int = 0


class DownloadQueue[T]:
    """A strategy's pending downloads.

    Args:
        at_once: concurrent downloads. The node allows `limits.FETCHES_MAX` in total.
        has_room: whether another download may start. If that changes, call `go_on`.
    """

    def __init__(
        self, at_once: int = limits.FETCHES_MAX, has_room: Callable[[], bool] = lambda: True
    ) -> None:
        self._at_once, self._has_room = at_once, has_room
        self._waiting: list[QueuedDownload[T]] = []
        self._active: dict[BlobId, QueuedDownload[T]] = {}

    @property
    def is_empty(self) -> bool:
        return not self._waiting and not self._active

    def wants(self, blob: BlobId) -> bool:
        """Return whether a blob is queued or downloading."""
        return blob in self._active or any(download.offer.blob == blob for download in self._waiting)

    def add(self, ctx: Context, author: PeerId, offer: Offer, what: T) -> list[Effect]:
        """Queue a download, unless it is already pending."""
        if self.wants(offer.blob):
            return []
        by_author = [download for download in self._waiting if download.author == author]
        if len(by_author) >= PER_AUTHOR_MAX:
            self._waiting.remove(by_author[0])
        self._waiting = [*self._waiting[1 - WAITING_MAX :], QueuedDownload(author, offer, what)]
        return self.go_on(ctx)

    def go_on(self, ctx: Context) -> list[Effect]:
        """Start downloads while slots are free. Idle authors go first; distrusted ones are dropped."""
        effects: list[Effect] = []
        while self._waiting and len(self._active) < self._at_once and self._has_room():
            busy = [download.author for download in self._active.values()]
            free = (at for at, download in enumerate(self._waiting) if download.author not in busy)
            download = self._waiting.pop(next(free, 0))
            if ctx.trusts(download.author):
                self._active[download.offer.blob] = download
                effects.append(ctx.fetch(download.author, download.offer))
        return effects

    def complete(self, blob: BlobId) -> QueuedDownload[T] | None:
        """Complete a download; return None if this queue did not request it. Call `go_on` next."""
        return self._active.pop(blob, None)

    def fail(self, ctx: Context, blob: BlobId) -> QueuedDownload[T] | None:
        """Requeue a failed download, or return it if it is abandoned.

        Retry with `go_on` from a timer: if the node had no free slot, it still has none.
        """
        download = self._active.pop(blob, None)
        if download is None:
            return None
        download.failures += 1
        if download.failures >= TRIES or not ctx.trusts(download.author):
            return download
        self._waiting.append(download)
        return None

    def clear(self) -> None:
        """Forget all downloads, including those in progress."""
        self._waiting.clear()
        self._active.clear()


class OfferBackoff:
    """Tracks failed offers and when each may be tried again."""

    def __init__(self) -> None:
        self._tries: dict[BlobId, tuple[int, Seconds]] = {}

    def __len__(self) -> int:
        return len(self._tries)

    def may_try(self, blob: BlobId, now: Seconds) -> bool:
        return now >= self._tries.get(blob, (0, 0.0))[1]

    def on_lost(self, blob: BlobId, now: Seconds) -> Seconds:
        """Back off after a failed download, and return the delay."""
        retries, _ = self._tries.get(blob, (0, 0.0))
        wait_s = backoff(retries, RETRY_FIRST_S, RETRY_FIRST_S * 2**RETRY_DOUBLINGS_MAX)
        self._defer(blob, now + wait_s)
        return wait_s

    def on_lie(self, blob: BlobId) -> None:
        """Never retry an offer whose claim was false."""
        self._defer(blob, math.inf)

    def _defer(self, blob: BlobId, until: Seconds) -> None:
        retries, _ = self._tries.get(blob, (0, 0.0))
        remember(self._tries, blob, (retries + 1, until), TRIED_MAX)
