"""Downloads weights and evaluates them on this member's validation data, one request at a time."""

import math
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any

from p2ptrain.coordination.comparison import Metrics, metrics_of
from p2ptrain.coordination.contract import fetch_s
from p2ptrain.node.ending.contract import Parts
from p2ptrain.protocol.effects import Effect, Evaluate, Fetch, Publish
from p2ptrain.protocol.inputs import Evaluated, FetchFailed, Input, Published, TimerFired
from p2ptrain.protocol.messages import Piece
from p2ptrain.protocol.types import BlobId, PeerId, Ref

TAG = "node:end"

DOWNLOADS_MAX = 6
"""Attempts at one download (guess)."""

UNUSABLE = Metrics(math.inf)
"""The figure of weights that could not be downloaded or evaluated."""


class WeightEvaluator:
    """Remembers what it has measured. `go_on` is called when a request has ended, and on the timer `TAG`.

    figures: of the weights that have been weighed.
    metrics: the task's own.
    errors: the standard error of their loss.
    differences: that of the difference from the loss of the weights beside which they were weighed, or NaN.
    """

    def __init__(self, parts: Parts, go_on: Callable[[], list[Effect]]) -> None:
        self._ctx = parts.ctx
        self._blobs = parts.blobs
        self._requests = parts.requests
        self._go_on = go_on
        self._requests.expect(TAG, self._on_reply)
        self.clear()

    def clear(self) -> None:
        self.peer_metrics: dict[Ref, Metrics] = {}
        self.metrics: dict[Ref, dict[str, float]] = {}
        self.errors: dict[Ref, float] = {}
        self.differences: dict[Ref, float] = {}
        self.downloaded: list[BlobId] = []
        self._failures: Counter[BlobId] = Counter()
        self._then: Callable[[Any], None] | None = None

    @property
    def is_busy(self) -> bool:
        return self._then is not None

    def _on_reply(self, event: Input) -> list[Effect]:
        if not isinstance(event, TimerFired) and (then := self._then):
            self._then = None
            then(event)
        return [] if isinstance(event, FetchFailed) else self._go_on()  # the timer tries again

    def publish(self, ref: Ref, then: Callable[[Piece | None], None]) -> list[Effect]:
        """Write weights without rounding them. `then` gets None if that fails."""

        def on_published(event: Input) -> None:
            then(Piece(event.blob, event.size_bytes) if isinstance(event, Published) else None)

        self._then = on_published
        return [Publish(TAG, ref, codec="f32")]

    def is_lost(self, piece: Piece) -> bool:
        return self._failures[piece.blob] >= DOWNLOADS_MAX

    def forget(self, piece: Piece) -> None:
        """Allow new attempts at a download that was given up."""
        self._failures.pop(piece.blob, None)
        self.peer_metrics.pop(piece.blob, None)

    def download(self, piece: Piece, sources: list[PeerId]) -> list[Effect]:
        """Make an attempt at a download."""

        def on_ended(event: Input) -> None:
            if isinstance(event, FetchFailed):
                self._failures[piece.blob] += 1
            else:
                self.downloaded.append(piece.blob)

        fetch = Fetch(piece.blob, piece.size_bytes, tuple(sources), fetch_s(piece.size_bytes))
        if self._blobs.refusal(fetch):
            self._failures[piece.blob] = DOWNLOADS_MAX
            return []
        self._then = on_ended
        return self._requests.download(fetch, self._on_reply)

    def weigh(self, piece: Piece, sources: list[PeerId], beside: Ref | None = None) -> list[Effect] | None:
        """Take the next step towards a figure for these weights. Return None once they are here with one."""
        if self.is_lost(piece):
            self.peer_metrics[piece.blob] = UNUSABLE
        if self.peer_metrics.get(piece.blob) == UNUSABLE:
            return None
        if not self._ctx.holds(piece.blob):
            return self.download(piece, sources)
        return self.evaluate(piece.blob, beside)

    def evaluate(self, ref: Ref, beside: Ref | None = None) -> list[Effect] | None:
        """Evaluate weights that are here, unless that was done."""
        if ref in self.peer_metrics:
            return None
        self._then = partial(self._on_evaluated, ref)
        return [Evaluate(TAG, (ref,) if beside is None else (beside, ref))]

    def _on_evaluated(self, ref: Ref, event: Input) -> None:
        if not (isinstance(event, Evaluated) and math.isfinite(event.losses[-1])):
            self.peer_metrics[ref] = UNUSABLE
            return
        self.peer_metrics[ref] = metrics_of(event, -1)
        self.metrics[ref] = event.metrics[-1] if event.metrics else {}
        self.errors[ref] = event.errors[-1]
        self.differences[ref] = event.differences[1] if len(event.differences) > 1 else math.nan
