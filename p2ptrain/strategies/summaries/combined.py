"""Combines the members' adapters. It takes all the steps itself, and no inner strategy runs."""

from p2ptrain.coordination.chat_steps import ChatsView
from p2ptrain.protocol.effects import TRAIN_TAG, Effect, SendReport
from p2ptrain.protocol.messages import Report
from p2ptrain.strategies.summaries.keeper import TAG
from p2ptrain.strategies.summaries.local_rounds import AdapterKeeper
from p2ptrain.strategies.summaries.solved import SolvedHead


class CombinedAdapters(SolvedHead):
    tags = (TAG, TRAIN_TAG)
    _keeper: AdapterKeeper

    @property
    def goal(self) -> int:
        return self._keeper.goal

    def chats(self) -> ChatsView | None:
        return ChatsView(self._keeper.is_memorised, self._ctx.result.unseen)

    def _report(self) -> list[Effect]:
        """Report the combined adapter, unless a local round reports its own weights."""
        run, best = self._run, self._ctx.result.best
        if best is None or self._keeper.is_learning:
            return []
        if run.report is not None and (run.report.step, run.report.loss) == (run.step, best.offer.loss):
            return []
        return [SendReport(Report(run.step, run.samples, best.offer.loss, best.accuracy))]
