"""The ending of a run whose result an outer strategy records, and which ends when that strategy says so."""

from msgspec.structs import replace

from p2ptrain.coordination.different_data.scores import Overall
from p2ptrain.node.ending.last import LastEnding
from p2ptrain.protocol.effects import Effect, Evaluate, Finish
from p2ptrain.protocol.inputs import TrainerReady
from p2ptrain.protocol.types import Seconds


class RecordedEnding(LastEnding):
    _has_outer = False

    @property
    def _result_is_best(self) -> bool:
        return True

    def begin(self, ready: TrainerReady) -> None:
        self._has_outer |= self._run.trains  # a member that only evaluates starts none
        super().begin(ready)

    def on_finish(self, finish: Finish) -> list[Effect]:
        if not self._has_outer:
            return super().on_finish(finish)
        self._run.have_steps_ended = True
        return []

    def conclude(self) -> list[Effect]:
        best = self._ctx.result.best
        if best is not None and best.solution and not self._ctx.result.is_final:
            return self._make_final(is_last=False)
        return super().conclude()

    def _test(self) -> Evaluate:
        kept = self._ctx.result.kept
        solution = kept.solution if kept and self._ctx.manifest.summaries.give_head else None
        if solution and solution.own and solution.members > 1:
            return replace(super()._test(), beside_alone=True, own_summary=solution.own)
        return super()._test()

    def overall(self, now: Seconds) -> Overall | None:
        if self._is_scored_by_all and self._ctx.scores.has_mixed:
            return super().overall(now)
        best = self._ctx.result.best
        return best.overall if best else None
