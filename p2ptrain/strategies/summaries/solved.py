"""Holds the inner strategy back until there is a head, and solves that again after it."""

from p2ptrain.coordination.contract import Context
from p2ptrain.coordination.outer import NEWS, OuterEvent, OuterStrategy, RunView, StepsEnded
from p2ptrain.protocol.effects import REOPENED, Effect, Finish, SendReport, SetTimer
from p2ptrain.protocol.inputs import Pooled, TimerFired, TrainerLost, TrainerReady
from p2ptrain.protocol.messages import Report
from p2ptrain.protocol.summaries import absence
from p2ptrain.protocol.types import short
from p2ptrain.strategies.summaries.keeper import TAG, HeadKeeper

REFUSED_SHOWN = 3


class SolvedHead(OuterStrategy):
    tags: tuple[str, ...] = (TAG,)

    def __init__(self, ctx: Context, run: RunView, keeper: HeadKeeper) -> None:
        self._ctx = ctx
        self._run = run
        self._keeper = keeper
        self._steps_reason = ""

    def start(self, ctx: Context, ready: TrainerReady) -> None:
        self._keeper.begin(ready)
        self.holds_steps = True
        self._steps_reason = ""

    def handle(self, ctx: Context, event: OuterEvent) -> list[Effect]:
        match event:
            case Pooled():
                self._keeper.on_pooled(event)
                return self._go_on()
            case TrainerLost():
                self._keeper.on_trainer_lost()
                return []
            case StepsEnded():
                return self._on_steps_ended(event)
            case TimerFired():
                return [] if event == NEWS else self._go_on()
        return [*self._keeper.on_reply(event), *self._go_on()]

    def _on_steps_ended(self, event: StepsEnded) -> list[Effect]:
        """Solve the head again first. Partners need not wait for that."""
        if not self._keeper.is_running:
            return []
        self._steps_reason = event.reason
        report = self._run.report
        self._keeper.on_tuned(report.offer if report else None, self._run.step)
        return [SetTimer(TAG, 0.0)]

    def _go_on(self) -> list[Effect]:
        keeper, run = self._keeper, self._run
        if not keeper.is_running:
            return []
        effects = keeper.record()
        if run.is_finished:
            return [*effects, REOPENED if keeper.has_work and not run.must_rest else self._finish()]
        if not run.may_work:
            return effects
        effects += [*keeper.go_on(), *self._report()]
        if not keeper.is_done:
            return effects
        if run.have_steps_ended or self._ctx.manifest.summaries.replace_strategy:
            return [*effects, self._finish()]
        self.holds_steps = False
        return effects

    def _report(self) -> list[Effect]:
        """Report the head's loss, if no inner strategy reports one."""
        best, last, examples = self._ctx.result.best, self._run.report, self._keeper.examples
        if best is None or not self._ctx.manifest.summaries.replace_strategy:
            return []
        if last is not None and (last.loss, last.samples, self._run.samples) == (
            best.offer.loss,
            examples,
            examples,
        ):
            return []
        return [SendReport(Report(0, examples, best.offer.loss, best.accuracy))]

    def _finish(self) -> Finish:
        steps = f"{self._steps_reason}; " if self._run.have_steps_ended else ""
        return Finish(steps + self._keeper.outcome(), alone=len(self._keeper.pool.authors) == 1)

    def activity(self) -> str:
        is_tuning = not (self.holds_steps or self._run.have_steps_ended)
        is_shown = self._keeper.is_running and self._run.may_work and not is_tuning
        return self._keeper.activity() if is_shown else ""

    def warnings(self) -> list[str]:
        keeper = self._keeper
        refused = [
            f"the summary of {short(peer)} is left out: it {keeper.refused[one.summary.blob]}"
            for peer, one in keeper.pool.entries.items()
            if one.summary and one.summary.blob in keeper.refused
        ]
        has_failed = keeper.failure and keeper.has_work
        failed = [f"the result is not up to date: {keeper.failure}"] if has_failed else []
        absent = [absence(keeper.absent, self._ctx.manifest.traits.examples)] if keeper.absent else []
        return [*refused[:REFUSED_SHOWN], *absent, *failed]
