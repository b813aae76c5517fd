"""The ending of a swarm that combines its members' adapters. It takes all the steps; no strategy runs."""

from p2ptrain.node.ending.contract import Parts
from p2ptrain.node.ending.last import LastEnding
from p2ptrain.node.ending.solved.ending import SolvedEnding
from p2ptrain.node.ending.solved.lessons import AdapterKeeper
from p2ptrain.node.lifecycle import ChatsView
from p2ptrain.node.requests import TRAIN_TAG
from p2ptrain.protocol.effects import Effect, Evaluate, SendReport
from p2ptrain.protocol.messages import Report


class CombinedEnding(SolvedEnding):
    _head: AdapterKeeper

    def __init__(self, parts: Parts) -> None:
        super().__init__(parts, AdapterKeeper(parts.ctx, parts.blobs, parts.run))
        self._requests.expect(TRAIN_TAG, self._on_reply)

    @property
    def goal(self) -> int:
        return self._head.goal

    def chats(self) -> ChatsView | None:
        return ChatsView(self._head.is_memorised, self._ctx.result.unseen)

    def _report(self) -> list[Effect]:
        """Report the combined adapter, unless a lesson reports its own weights."""
        run, best = self._run, self._ctx.result.best
        if best is None or self._head.is_learning:
            return []
        if run.report is not None and (run.report.step, run.report.loss) == (run.step, best.offer.loss):
            return []
        return [SendReport(Report(run.step, run.samples, best.offer.loss, best.accuracy))]

    def _test(self) -> Evaluate:
        return LastEnding._test(self)
