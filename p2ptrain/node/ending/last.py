"""The ending whose result is this member's last weights. The others build on it."""

from msgspec.structs import replace

from p2ptrain.coordination.comparison import metrics_of
from p2ptrain.coordination.contract import Context
from p2ptrain.coordination.different_data import meeting
from p2ptrain.coordination.different_data.keeping_step import late_warning
from p2ptrain.coordination.different_data.scores import Overall
from p2ptrain.coordination.result import Last, Result, Tested
from p2ptrain.node.ending.contract import Ending, Parts
from p2ptrain.node.lifecycle import TEST_TAG, State
from p2ptrain.protocol.effects import Effect, Evaluate, Finish, Note
from p2ptrain.protocol.inputs import Evaluated, LearnFailed, TrainerReady
from p2ptrain.protocol.messages import Report
from p2ptrain.protocol.types import OWN, PeerId, Seconds

SPOILT = (
    "the loss has risen far for every member, from {:.2f} to {:.2f}; the best weights are kept, and `export` "
    "takes them; a faulty GPU does that, and so do a high learning rate and too little data"
)


def work_in(ctx: Context, step: int) -> int:
    """Return the steps in a member's weights, which under `diloco` are those of all members."""
    return step if ctx.shared_state.steps is None else ctx.shared_state.steps


class LastEnding(Ending):
    """Finishes as soon as the strategy does, and tests the result."""

    def __init__(self, parts: Parts) -> None:
        self._ctx, self._run, self._blobs, self._requests, self._stopping, self._tested_on = parts
        self._is_text = parts.ctx.manifest.task == "text"
        self._tested: Evaluated | None = None
        self._had_ended_alone = False  # the final averaging of a restart would hide that
        self._requests.expect(TEST_TAG, self._on_tested)

    def _change(self, **fields: object) -> None:
        self._ctx.result = replace(self._ctx.result, **fields)

    # -- a trainer starts ------------------------------------------------------------------------------

    def begin(self, ready: TrainerReady) -> None:
        self._run.have_steps_ended = False
        self._had_ended_alone = 0 < self._ctx.manifest.steps <= ready.step and not self._ctx.scores.has_mixed
        self._recall_scores()
        self._reopen_record(ready.own_data)

    def _recall_scores(self) -> None:
        """The best weights may be newer than the checkpoint."""
        ctx = self._ctx
        best = ctx.result.best
        if best is not None and best.estimates and ctx.holds(best.offer.blob):
            ctx.scores.recall_best(best.estimates)

    def _reopen_record(self, data: str) -> None:
        """Reopen the result. A strategy that has nothing left to do finishes again at once."""
        ctx = self._ctx
        best = ctx.result.best
        if best is not None and not ctx.holds(best.offer.blob):
            best = None
        is_open = not self._result_is_best and ctx.result.kept is None
        before = ctx.result
        ctx.result = Result(best, None, False, is_open, before.later_loss, None, data, unseen=before.unseen)
        self._change(to_beat=before.to_beat if best else None)

    @property
    def _result_is_best(self) -> bool:
        """Whether later weights replace the best only by being scored."""
        return False

    # -- during the run --------------------------------------------------------------------------------

    def on_members_changed(self) -> None:
        self._ctx.scores.refresh(self._ctx.now)

    def complete(self, report: Report) -> Report:
        result = self._ctx.result
        if result.is_final and (kept := result.kept):  # peers and the page show this
            report = replace(report, loss=kept.offer.loss, accuracy=kept.accuracy)
        score = self._ctx.scores.own
        return replace(report, score=score and replace(score, has_stopped=self._stopping.has_stopped))

    # -- the end ---------------------------------------------------------------------------------------

    def on_finish(self, finish: Finish) -> list[Effect]:
        return [finish]

    def conclude(self) -> list[Effect]:
        if self._ctx.result.is_final:  # a trainer was lost before the test
            return [self._test()]
        return self._make_final(is_last=True)

    def reopen(self, reason: str) -> None:
        self._tested = None
        self._change(is_final=False, test=None)
        self.reason = reason

    def _make_final(self, *, is_last: bool) -> list[Effect]:
        last = Last(self._run.step, work_in(self._ctx, self._run.step))
        self._change(last=last if is_last else None, is_final=True, may_be_outdated=False)
        if is_last:
            self._change(later_loss=None)
        return [self._test()]

    def _test(self) -> Evaluate:
        kept = self._ctx.result.kept
        return Evaluate(TEST_TAG, (kept.offer.blob if kept else OWN,), self._tested_on)

    def _on_tested(self, event: Evaluated | LearnFailed) -> list[Effect]:
        self._run.lifetime.must_test = False
        if not isinstance(event, Evaluated):
            return []
        metrics = event.metrics[0] if event.metrics else {}
        self._change(
            test=metrics_of(event), tested=Tested(event.errors[0], event.examples, metrics, event.weights)
        )
        self._tested = event
        return [Note("tested", {"loss": event.losses[0], "accuracy": event.accuracies[0]})]

    # -- what the node shows ---------------------------------------------------------------------------

    @property
    def tested(self) -> Evaluated | None:
        return self._tested

    def overall(self, now: Seconds) -> Overall | None:
        return self._ctx.scores.overall(now)

    @property
    def _is_scored_by_all(self) -> bool:
        """Whether the run goes on, and every member's estimate is of the present weights."""
        return self._run.state is not State.FINISHED and self._ctx.scores.is_complete

    def warnings(self) -> list[str]:
        ctx, state = self._ctx, self._run.state
        found = [late_warning(ctx, self._run.step)]
        if ctx.scores.is_spoilt_for_all and (rise := ctx.scores.rise()):
            found.append(SPOILT.format(rise[0].loss, rise[1].loss))
        if state in (State.TRAINING, State.FINISHED):
            found.append(meeting.apart_warning(ctx, has_finished=state is State.FINISHED))
        return list(filter(None, found))

    @property
    def _has_ended(self) -> bool:
        return self._run.have_steps_ended or self._run.state is State.FINISHED

    def is_needed_again(self) -> bool:
        ctx = self._ctx
        newcomers = self._stopping.newcomers(ctx) if self._has_ended else []
        apart = meeting.ended_apart(ctx)
        return any(
            peer in ctx.scores.others and (ctx.is_working(peer) or peer in apart) for peer in newcomers
        )

    def ended_apart(self) -> list[PeerId]:
        manifest = self._ctx.manifest
        if not (self._has_ended and meeting.is_needed(manifest) and 0 < manifest.steps <= self._run.step):
            return []
        return meeting.ended_apart(self._ctx, was_alone=self._had_ended_alone)
