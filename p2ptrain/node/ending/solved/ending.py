"""The ending of a swarm whose head is solved: when the strategy starts, and when the run ends or reopens."""

from msgspec.structs import replace

from p2ptrain.coordination.different_data.scores import Overall
from p2ptrain.node.ending.contract import REOPENED, Parts
from p2ptrain.node.ending.last import LastEnding
from p2ptrain.node.ending.solved.keeper import TAG, HeadKeeper
from p2ptrain.node.lifecycle import State
from p2ptrain.protocol.effects import Effect, Evaluate, Fetch, Finish, SendReport, SetTimer
from p2ptrain.protocol.inputs import FetchFailed, Input, Pooled, TimerFired, TrainerReady
from p2ptrain.protocol.messages import Report
from p2ptrain.protocol.summaries import absence
from p2ptrain.protocol.types import Seconds, short

REFUSED_SHOWN = 3


class SolvedEnding(LastEnding):
    """Holds the strategy back until there is a head, and solves that again after the strategy."""

    def __init__(self, parts: Parts, keeper: HeadKeeper | None = None) -> None:
        super().__init__(parts)
        self._head = keeper or HeadKeeper(parts.ctx, parts.blobs)
        self._steps_reason = ""
        self._requests.expect(TAG, self._on_reply)

    @property
    def _result_is_best(self) -> bool:
        return True

    def begin(self, ready: TrainerReady) -> None:
        if self._run.trains:
            self._head.begin(ready)
        self.holds_strategy = self._head.is_running
        self._steps_reason = ""
        super().begin(ready)

    def on_trainer_lost(self) -> None:
        super().on_trainer_lost()
        self._head.on_trainer_lost()

    def on_pooled(self, event: Pooled) -> list[Effect]:
        self._head.on_pooled(event)
        return self.go_on()

    def _on_reply(self, event: Input) -> list[Effect]:
        effects = [] if isinstance(event, TimerFired) else self._head.on_reply(event)
        return [*effects, *self.go_on()]

    def go_on(self) -> list[Effect]:
        head, run = self._head, self._run
        if not head.is_running:
            return []
        effects = head.record()
        if run.state is State.FINISHED and head.has_work and not run.must_rest:
            return [*effects, *self._reopen()]
        if run.state is State.FINISHED:
            self.reason = self._outcome().reason
        if run.state is not State.TRAINING or not run.has_trainer:
            return effects
        run.lifetime.used_at = self._ctx.now
        for request in head.go_on():
            if not isinstance(request, Fetch):
                effects.append(request)
            elif refusal := self._blobs.refusal(request):
                return [*effects, *self._on_reply(FetchFailed(request.blob, refusal))]
            else:
                effects += self._requests.download(request, self._on_reply)
        effects += self._report()
        return [*effects, *self._on_done()] if head.is_done else effects

    def _report(self) -> list[Effect]:
        """Report the head's loss, if no strategy reports one."""
        run, best = self._run, self._ctx.result.best
        if best is None or not self._ctx.manifest.only_solves:
            return []
        run.step = 0
        run.samples = self._head.examples
        if run.report is not None and (run.report.loss, run.report.samples) == (best.offer.loss, run.samples):
            return []
        return [SendReport(Report(run.step, run.samples, best.offer.loss, best.accuracy))]

    def _on_done(self) -> list[Effect]:
        if self.has_begun or self._ctx.manifest.runs_no_strategy:
            return [self._outcome()]
        self.holds_strategy = False
        return []

    def _outcome(self) -> Finish:
        steps = f"{self._steps_reason}; " if self.has_begun else ""
        return Finish(steps + self._head.outcome(), alone=len(self._head.pool.authors) == 1)

    def _reopen(self) -> list[Effect]:
        self._tested = None
        self._change(is_final=False, test=None)
        self.reason = "the members' summaries have changed"
        return [REOPENED]

    def on_finish(self, finish: Finish) -> list[Effect]:
        """Solve the head again first. Partners need not wait for that."""
        if not self._head.is_running:
            return super().on_finish(finish)
        self.has_begun = True
        self._steps_reason = finish.reason
        report = self._run.report
        self._head.on_tuned(report.offer if report else None, self._run.step)
        return [SetTimer(TAG, 0.0)]

    def conclude(self) -> list[Effect]:
        best = self._ctx.result.best
        if best is not None and best.solution and not self._ctx.result.is_final:
            return self._make_final(is_last=False)
        return super().conclude()

    def _test(self) -> Evaluate:
        kept = self._ctx.result.kept
        if kept and (solution := kept.solution) and solution.own and solution.members > 1:
            return replace(super()._test(), beside_alone=True, own_summary=solution.own)
        return super()._test()

    def overall(self, now: Seconds) -> Overall | None:
        if self._is_scored_by_all and self._ctx.scores.has_mixed:
            return super().overall(now)
        best = self._ctx.result.best
        return best.overall if best else None

    def activity(self) -> str:
        is_tuning = not (self.holds_strategy or self.has_begun)
        is_shown = self._head.is_running and self._run.state is State.TRAINING and not is_tuning
        return self._head.activity() if is_shown else ""

    def warnings(self) -> list[str]:
        head = self._head
        refused = [
            f"the summary of {short(peer)} is left out: it {head.refused[one.summary.blob]}"
            for peer, one in head.pool.entries.items()
            if one.summary and one.summary.blob in head.refused
        ]
        failed = [f"the result is not up to date: {head.failure}"] if head.failure and head.has_work else []
        absent = [absence(head.absent)] if head.absent else []
        return [*super().warnings(), *refused[:REFUSED_SHOWN], *absent, *failed]
