"""Keeps the result of a finished run when that gets a new goal, until later weights beat it.

The learning rate rises again, so for much of the longer run the last weights are worse than the result was.
"""

import math

from msgspec.structs import replace

from p2ptrain.coordination.comparison import metrics_of
from p2ptrain.coordination.result import Best, goal_digest
from p2ptrain.node.ending.contract import Parts
from p2ptrain.node.ending.record import has_new_data
from p2ptrain.protocol.effects import Effect, Evaluate, Publish
from p2ptrain.protocol.inputs import Evaluated, Input, Published, TrainerReady
from p2ptrain.protocol.messages import Offer
from p2ptrain.protocol.types import OWN

TAG = "node:finished"


class Lengthening:
    """Call `prepare` for each trainer, and `keep` once the record has been reopened.

    is_busy: the finished weights are being written or evaluated.
    """

    def __init__(self, parts: Parts) -> None:
        self._ctx, self._blobs = parts.ctx, parts.blobs
        parts.requests.expect(TAG, self._on_reply)
        self.is_busy = False
        self._file: Offer | None = None
        self._finished: Best | None = None

    def prepare(self, ready: TrainerReady) -> list[Effect]:
        """Find the finished weights. Those that are only in the checkpoint need a file before any step."""
        ctx, result = self._ctx, self._ctx.result
        self._finished = None
        if result.settled is None or result.settled.goal == goal_digest(ctx.manifest):
            return []
        if has_new_data(ctx, ready):  # the result has not learnt from them
            return []
        if result.last is None:
            self._finished = result.best if ctx.held(result.offer) else None
            return []
        self._file = ctx.held(result.settled_offer)
        self.is_busy = self._file is not None or result.last.step == ready.step
        if self._file is not None:
            return [Evaluate(TAG, (self._file.blob,))]
        return [Publish(TAG, OWN, codec="f32")] if self.is_busy else []

    def _on_reply(self, event: Input) -> list[Effect]:
        if self.is_busy and isinstance(event, Published):
            self._file = Offer(event.blob, event.size_bytes, 0.0)
            self._blobs.pin_for_result([event.blob])
            return [Evaluate(TAG, (event.blob,))]
        file, last = self._file, self._ctx.result.last
        if self.is_busy and file and last and isinstance(event, Evaluated) and math.isfinite(event.losses[0]):
            metrics = metrics_of(event)
            self._finished = Best(replace(file, loss=metrics.loss), metrics.accuracy, last.step, last.work)
        self.is_busy = False
        return []

    def keep(self, *, has_new_data: bool) -> None:
        """Make the finished weights the best, from which the strategy goes on counting."""
        ctx, best, self._finished = self._ctx, self._finished, None
        if best is not None:
            ctx.result = replace(
                ctx.result, best=best, to_beat=best.metrics, may_be_outdated=False, later_loss=None
            )
        elif has_new_data:
            ctx.result = replace(ctx.result, to_beat=None)
        ctx.scores.has_finished_before = ctx.result.to_beat is not None
