"""The ending of friends with tables. Each also leaves a summary, in case they never meet.

The node only gives its summary. `operations/results/solving.py` combines them if the result lacks a member.
A summary leaves this computer only once the swarm has a server, which is there to pass it on.
"""

from p2ptrain.node.ending.common import CommonEnding
from p2ptrain.node.ending.contract import Parts
from p2ptrain.node.lifecycle import State
from p2ptrain.protocol.effects import Declare, Effect, Finish, SetTimer, Summarise
from p2ptrain.protocol.inputs import Input, Pooled, Summarised, TimerFired, TrainerReady
from p2ptrain.protocol.summaries import Entry
from p2ptrain.protocol.types import Seconds

TAG = "node:summary"
FIRST_S: Seconds = 10.0
"""A member may leave before the end. So it summarises after this time, and whenever its time has doubled."""


class SummarisingEnding(CommonEnding):
    def __init__(self, parts: Parts) -> None:
        super().__init__(parts)
        self._pooled = Pooled()
        self._data = self._asked = ""
        self._ungiven: Entry | None = None
        self._is_timed = False
        self._requests.expect(TAG, self._on_reply)

    def begin(self, ready: TrainerReady) -> None:
        super().begin(ready)
        self._data, self._asked, self._is_timed = ready.own_data, "", False

    def on_pooled(self, event: Pooled) -> list[Effect]:
        self._pooled = event
        return self._give()

    def on_news(self) -> list[Effect]:
        return [*self._start_timer(), *self._give(), *super().on_news()]

    def go_on(self) -> list[Effect]:
        return [*(self._summarise() if self.has_begun else self._start_timer()), *super().go_on()]

    def on_finish(self, finish: Finish) -> list[Effect]:
        return [*self._summarise(), *super().on_finish(finish)]

    def _start_timer(self) -> list[Effect]:
        if self._is_timed or self.has_begun or not (self._data and self._ctx.membership.has_server):
            return []
        self._is_timed = True
        return [SetTimer(TAG, max(FIRST_S, self._ctx.now - self._began_at))]

    def _summarise(self) -> list[Effect]:
        run, pooled = self._run, self._pooled
        stamp = f"{self._data} {run.step}"
        is_known = stamp in (self._asked, *(one.data for one in pooled.entries if one.author == self._ctx.me))
        if (
            is_known
            or pooled.is_left_out
            or not (run.step and run.has_trainer and run.state is State.TRAINING)
        ):
            return []
        self._asked = stamp
        return [Summarise(TAG)]

    def _on_reply(self, event: Input) -> list[Effect]:
        if isinstance(event, TimerFired):
            self._is_timed = False
            return [*self._summarise(), *self._start_timer()]
        if isinstance(event, Summarised):
            self._ungiven = Entry(self._ctx.me, self._asked, event.examples, event.summary)
        else:
            self._asked = ""
        return self._give()

    def _give(self) -> list[Effect]:
        if self._ungiven is None or self._pooled.is_left_out or not self._ctx.membership.has_server:
            return []
        entry, self._ungiven = self._ungiven, None
        return [Declare(entry)]
