"""The ending of members with different data. The result is the best common model.

The local weights lean to the local data. A member that has only trained alone ends as in `best.py`.
"""

from msgspec.structs import replace

from p2ptrain.coordination._different_data.scores import Overall
from p2ptrain.coordination._figures import Figure, Figures
from p2ptrain.node._ending.best import BestEnding
from p2ptrain.node._ending.contract import Parts
from p2ptrain.node._ending.verdicts import Verdicts
from p2ptrain.protocol.effects import Effect, Evaluate, Finish
from p2ptrain.protocol.inputs import TrainerReady
from p2ptrain.protocol.messages import Report, Verdict, verdict_name
from p2ptrain.protocol.types import BlobId, Seconds

HELD_BACK = "a member was away, so the result is from before it left; `export --last` gives the last weights"


class CommonEnding(BestEnding):
    def __init__(self, parts: Parts) -> None:
        super().__init__(parts)
        self._verdicts = Verdicts(parts)

    @property
    def _result_is_best(self) -> bool:
        return self._ctx.scores.has_mixed

    def begin(self, ready: TrainerReady) -> TrainerReady:
        ready = super().begin(ready)
        self._count_verdicts()
        return ready

    def on_trainer_lost(self) -> None:
        super().on_trainer_lost()
        self._verdicts.cancel()

    def on_report(self, report: Report) -> None:
        super().on_report(report)
        if report.offer is not None and not self._ctx.result.is_final:
            self._count_verdicts()

    def on_wanted(self, blob: BlobId) -> None:
        self._verdicts.leave_to_strategy(blob)

    def on_members_changed(self) -> None:
        super().on_members_changed()
        self._count_verdicts()

    def on_news(self) -> list[Effect]:
        return self._verdicts.go_on()

    def _count_verdicts(self) -> None:
        """Collect what the members that are believed have measured for the best weights."""
        ctx = self._ctx
        best = ctx.result.best
        if best is None or not self._result_is_best:
            return
        name = verdict_name(best.offer.blob)
        verdicts: Figures = {}
        for peer in ctx.scores.others:
            given = (one for one in ctx.scores.saved.table[peer].verdicts if one.weights == name)
            found = next((Figure(one.loss, one.accuracy) for one in given), best.verdicts.get(peer))
            if found is not None:
                verdicts[peer] = found
        overall = ctx.scores.overall_of(verdicts | {ctx.me: best.figure})
        if (verdicts, overall) == (best.verdicts, best.overall):
            return
        estimates = best.estimates
        # Only a history's members estimate on the same weights, so only there do verdicts compare with
        # estimates. The figures differ while newer weights are being written.
        if verdicts and ctx.manifest.has_history and estimates == ctx.scores.saved.best_figures:
            estimates = estimates | verdicts  # a flattering estimate would keep better weights out
            ctx.scores.recall_best(estimates)
        self._change(best=replace(best, verdicts=verdicts, overall=overall, estimates=estimates))

    def complete(self, report: Report) -> Report:
        report = super().complete(report)
        if report.score is None:
            return report
        verdicts = self._verdicts.given
        best = self._ctx.result.best
        if best is not None and self._result_is_best:  # others may have these weights too
            verdicts = (Verdict(verdict_name(best.offer.blob), best.offer.loss, best.accuracy), *verdicts)
        return replace(report, score=replace(report.score, verdicts=verdicts))

    def on_finish(self, finish: Finish) -> list[Effect]:
        is_held_back = self._result_is_best and self._ctx.result.later_loss is not None
        if is_held_back and not self._ctx.scores.is_complete:
            self._plain_reason = finish.reason
            return [replace(finish, reason=f"{finish.reason}; {HELD_BACK}")]
        return super().on_finish(finish)

    def _test(self) -> Evaluate:
        is_table = self._ctx.manifest.task == "table"
        return replace(super()._test(), beside_alone=is_table and self._result_is_best)

    def overall(self, now: Seconds) -> Overall | None:
        """Return the estimate for the present weights while all members score them, and else the result's."""
        best = self._ctx.result.best
        if self._is_scored_by_all or best is None or not self._result_is_best:
            return super().overall(now)
        return best.overall
