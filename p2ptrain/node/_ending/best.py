"""The ending of members with the same data: the last weights, unless the best are clearly better.

The strategy finds the best weights, and offers them in its reports. The ending adds what is known of them.
Every figure in the record was measured on the weights that it stands beside, and on the present data.
"""

import math

from msgspec.structs import replace

from p2ptrain.coordination._decline import CLEARLY, is_clearly_worse, raised
from p2ptrain.coordination._figures import Figure, has_declined, is_better
from p2ptrain.coordination._result import Best
from p2ptrain.node._ending.contract import Parts
from p2ptrain.node._ending.last import LastEnding, figure_of
from p2ptrain.protocol.effects import Effect, Evaluate, Finish, SendReport
from p2ptrain.protocol.inputs import Evaluated, LearnFailed, TrainerReady
from p2ptrain.protocol.messages import Report
from p2ptrain.protocol.types import OWN, remember

COMPARE_TAG = "node:compare"
NEW_DATA_TAG = "node:new data"

MEASURED_MAX = 64
"""So many evaluations can pass while a large model's best weights are written."""


class BestEnding(LastEnding):
    def __init__(self, parts: Parts) -> None:
        super().__init__(parts)
        self._has_compared = False
        self._plain_reason = ""
        self._measured: dict[float, tuple[float | None, int | None, int]] = {}
        self._requests.expect(NEW_DATA_TAG, self._on_new_data)
        self._requests.expect(COMPARE_TAG, self._on_compared)

    # -- a trainer starts ------------------------------------------------------------------------------

    def prepare(self, ready: TrainerReady) -> list[Effect]:
        """Measure the best weights again if the member's files have changed."""
        result = self._ctx.result
        is_same = result.data in ("", ready.own_data) or not ready.own_data
        if is_same or result.best is None or not self._ctx.holds(result.best.offer.blob):
            return []
        self.is_prepared = False
        return [Evaluate(NEW_DATA_TAG, (result.best.offer.blob,))]

    def _on_new_data(self, event: Evaluated | LearnFailed) -> list[Effect]:
        was_awaited = not self.is_prepared
        self.is_prepared = True
        best = self._ctx.result.best
        if not was_awaited or best is None or isinstance(event, LearnFailed):
            return []
        figure = figure_of(event)
        if math.isfinite(figure.loss):
            estimates = best.estimates and best.estimates | {self._ctx.me: figure}
            offer = replace(best.offer, loss=figure.loss)
            self._change(best=replace(best, offer=offer, accuracy=figure.accuracy, estimates=estimates))
        return []

    def begin(self, ready: TrainerReady) -> TrainerReady:
        self._has_compared = False
        return super().begin(ready)

    # -- during the run --------------------------------------------------------------------------------

    def on_evaluated(self, event: Evaluated) -> None:
        """The strategy offers the weights once they are written, with only a loss."""
        if len(event.losses) == 1:
            step = self._run.step
            found = figure_of(event).accuracy, step, self._work(step)
            remember(self._measured, event.losses[0], found, MEASURED_MAX)

    def on_report(self, report: Report) -> None:
        """Follow the weights that the strategy offers."""
        ctx = self._ctx
        offer = report.offer
        best = ctx.result.best
        if offer is None or ctx.result.is_final:
            return
        figure = Figure(report.loss, report.accuracy)
        is_measured_now = report.loss == offer.loss
        if best is None or best.offer.blob != offer.blob:
            unknown = (report.accuracy, report.step) if is_measured_now else (None, None)
            accuracy, step, work = self._measured.get(offer.loss, (*unknown, self._work(report.step)))
            best = Best(offer, accuracy, step, work, estimates=ctx.scores.saved.best_figures)
        elif is_measured_now:  # a GPU can give the same weights a slightly different loss
            best = replace(best, offer=offer)
        is_open = not (self._result_is_best or has_declined(figure, best.figure, is_text=self._is_text))
        later_loss = None if is_open or is_measured_now else report.loss
        self._change(best=best, may_be_outdated=is_open, later_loss=later_loss)

    # -- the end ---------------------------------------------------------------------------------------

    def on_finish(self, finish: Finish) -> list[Effect]:
        self._plain_reason = finish.reason
        return super().on_finish(finish)

    def conclude(self) -> list[Effect]:
        """Choose the result, or have the last weights compared with the best first."""
        best, report = self._ctx.result.best, self._run.report
        if self._ctx.result.is_final or best is None:
            return super().conclude()
        if self._result_is_best:
            return self._choose(is_last=False)
        if report is not None and self._is_doubtful(report.loss, best):
            return self._compare(best)
        return super().conclude()

    def _is_doubtful(self, loss: float, best: Best) -> bool:
        """Return whether the last loss is worse than the best by enough to compare the weights.

        The members of a history should all end with its weights. Each has other best weights, so a limit
        within the noise would give each another result.
        """
        manifest = self._ctx.manifest
        if manifest.has_history and manifest.tokens and manifest.has_comparable_losses:
            return not loss <= raised(best.offer.loss, CLEARLY)
        return is_clearly_worse(loss, best.offer.loss)

    def _compare(self, best: Best) -> list[Effect]:
        self._has_compared = True
        return [Evaluate(COMPARE_TAG, (OWN, best.offer.blob))]

    def _on_compared(self, event: Evaluated | LearnFailed) -> list[Effect]:
        best = self._ctx.result.best
        is_last = True
        if isinstance(event, Evaluated) and best is not None:
            last, found = figure_of(event), figure_of(event, 1)
            error = event.differences[1] if event.differences else math.nan
            self._change(best=replace(best, accuracy=found.accuracy), later_loss=last.loss)
            is_last = not is_better(found, last, error, is_text=self._is_text)
        test = self._choose(is_last=is_last)
        if self._ctx.result.kept is None:
            self.reason = self._plain_reason
        return [*test, *([SendReport(self._run.report)] if self._run.report else [])]

    def _on_tested(self, event: Evaluated | LearnFailed) -> list[Effect]:
        """A loss that is not finite is never reported, so the test can be the first to show it."""
        result = self._ctx.result
        is_broken = isinstance(event, Evaluated) and not math.isfinite(event.losses[0])
        if is_broken and result.last and result.best and not self._has_compared:
            return self._compare(result.best)
        return super()._on_tested(event)
