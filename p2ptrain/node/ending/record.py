"""Follows the best weights in the record of the result.

The strategy finds them, and offers them in its reports. This adds what else is known of them.
"""

import math

from msgspec.structs import replace

from p2ptrain.coordination.comparison import Metrics, beats, has_declined, metrics_of
from p2ptrain.coordination.contract import Context
from p2ptrain.coordination.result import OTHER_DATA, Best
from p2ptrain.node.ending.last import work_in
from p2ptrain.protocol.inputs import Evaluated, TrainerReady
from p2ptrain.protocol.messages import Report
from p2ptrain.protocol.types import remember

MEASURED_MAX = 64
"""So many evaluations can pass while a large model's best weights are written."""


def has_new_data(ctx: Context, ready: TrainerReady) -> bool:
    """Return whether the member's files have changed since the record's figures were measured."""
    data = ctx.result.data
    return data == OTHER_DATA or (bool(ready.own_data) and data not in ("", ready.own_data))


def falls_short(ctx: Context, metrics: Metrics) -> bool:
    """Return whether the run has been lengthened, and these weights do not beat its earlier result."""
    to_beat = ctx.result.to_beat
    return to_beat is not None and not beats(metrics, to_beat, is_text=ctx.manifest.task == "text")


class BestWeights:
    """Keeps `Result.best` up to date.

    has_diverged: the strategy's last evaluation was not finite. No report says that.
    """

    def __init__(self, ctx: Context) -> None:
        self._ctx = ctx
        self.has_diverged = False
        self._measured: dict[float, tuple[float | None, int | None, int]] = {}

    def on_new_data(self, event: Evaluated) -> None:
        """Take in what the best weights give on the member's changed files."""
        ctx = self._ctx
        best = ctx.result.best
        metrics = metrics_of(event)
        if best is not None and math.isfinite(metrics.loss):
            estimates = best.estimates and best.estimates | {ctx.me: metrics}
            offer = replace(best.offer, loss=metrics.loss)
            best = replace(best, offer=offer, accuracy=metrics.accuracy, estimates=estimates)
            ctx.result = replace(ctx.result, best=best)

    def on_evaluated(self, event: Evaluated, step: int) -> None:
        """Note an evaluation. The strategy offers the weights once they are written, with only a loss."""
        self.has_diverged = not all(map(math.isfinite, event.losses))
        if len(event.losses) == 1:
            found = metrics_of(event).accuracy, step, work_in(self._ctx, step)
            remember(self._measured, event.losses[0], found, MEASURED_MAX)

    def on_report(self, report: Report, *, is_result: bool) -> None:
        """Follow the weights that the strategy offers. `is_result` says that no later weights could be."""
        ctx = self._ctx
        offer = report.offer
        best = ctx.result.best
        if offer is None:
            return
        is_measured_now = report.loss == offer.loss
        if best is None or best.offer.blob != offer.blob:
            unknown = (report.accuracy, report.step) if is_measured_now else (None, None)
            accuracy, step, work = self._measured.get(offer.loss, (*unknown, work_in(ctx, report.step)))
            best = Best(offer, accuracy, step, work, estimates=ctx.scores.saved.best_figures)
        elif is_measured_now:  # a GPU can give the same weights a slightly different loss
            best = replace(best, offer=offer)
        later = Metrics(report.loss, report.accuracy)
        is_text = ctx.manifest.task == "text"
        has_fallen_short = falls_short(ctx, later) and best.offer.loss <= later.loss
        is_open = not (is_result or has_fallen_short or has_declined(later, best.metrics, is_text=is_text))
        later_loss = None if is_open or is_measured_now else report.loss
        ctx.result = replace(ctx.result, best=best, may_be_outdated=is_open, later_loss=later_loss)
