"""Leaves a summary while the inner strategy trains, in case the members never meet.

`operations/results/solving.py` combines the summaries if the result lacks a member. A summary leaves this
computer only once the swarm has a server, which is there to pass it on.
"""

from p2ptrain.coordination.contract import Context
from p2ptrain.coordination.outer import GO_ON, NEWS, OuterEvent, OuterStrategy, RunView, StepsEnded
from p2ptrain.protocol.effects import Declare, Effect, SetTimer, Summarise
from p2ptrain.protocol.inputs import LearnFailed, Pooled, Summarised, TimerFired, TrainerReady
from p2ptrain.protocol.summaries import Entry
from p2ptrain.protocol.types import Seconds

TAG = "node:summary"
FIRST_S: Seconds = 10.0
"""A member may leave before the end. So it summarises after this time, and whenever its time has doubled."""

RETRY_S: Seconds = 1.0
"""Once the steps have ended, the run soon does too."""


class SpareSummary(OuterStrategy):
    tags = (TAG,)

    def __init__(self, ctx: Context, run: RunView) -> None:
        self._ctx = ctx
        self._run = run
        self._pooled = Pooled()
        self._data = self._asked = ""
        self._began_at: Seconds = 0.0
        self._ungiven: Entry | None = None
        self._is_timed = False

    def start(self, ctx: Context, ready: TrainerReady) -> None:
        self._data, self._asked, self._is_timed, self._began_at = ready.own_data, "", False, ctx.now

    def handle(self, ctx: Context, event: OuterEvent) -> list[Effect]:
        match event:
            case Pooled():
                self._pooled = event
            case Summarised():
                self._ungiven = Entry(ctx.me, self._asked, event.examples, event.summary)
            case LearnFailed():
                self._asked = ""
                return [SetTimer(TAG, RETRY_S)] if self._run.have_steps_ended else []
            case StepsEnded():
                return self._summarise()
            case TimerFired():
                return self._on_timer(event)
        return self._give()

    def _on_timer(self, event: TimerFired) -> list[Effect]:
        if event == NEWS:
            return [*self._start_timer(), *self._give()]
        if event == GO_ON:
            return self._summarise() if self._run.have_steps_ended else self._start_timer()
        self._is_timed = False
        return [*self._summarise(), *self._start_timer()]

    def _start_timer(self) -> list[Effect]:
        is_wanted = self._data and self._ctx.membership.has_server and not self._run.have_steps_ended
        if self._is_timed or not is_wanted:
            return []
        self._is_timed = True
        return [SetTimer(TAG, max(FIRST_S, self._ctx.now - self._began_at))]

    def _summarise(self) -> list[Effect]:
        run, pooled = self._run, self._pooled
        stamp = f"{self._data} {run.step}"
        is_known = stamp in (self._asked, *(one.data for one in pooled.entries if one.author == self._ctx.me))
        if is_known or pooled.is_left_out or not (self._data and run.step and run.may_work):
            return []
        self._asked = stamp
        return [Summarise(TAG)]

    def _give(self) -> list[Effect]:
        if self._ungiven is None or self._pooled.is_left_out or not self._ctx.membership.has_server:
            return []
        entry, self._ungiven = self._ungiven, None
        return [Declare(entry)]
