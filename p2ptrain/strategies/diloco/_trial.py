"""Lets a GPU whose steps have spoilt good weights show that they are sound again, at no risk to others.

An evaluation cannot show that, because the fault may lie in the backward pass. So the member stays out of the
rounds, and trains alone from the shared weights. It passes if these steps have not spoilt them.
"""

import math
from collections.abc import Callable

from p2ptrain.protocol.effects import Evaluate
from p2ptrain.protocol.inputs import Combined, Evaluated
from p2ptrain.protocol.shared_effects import ReadShared
from p2ptrain.protocol.types import OWN, SNAPSHOT
from p2ptrain.strategies.diloco._history.soundness import Measured, is_spoilt
from p2ptrain.strategies.diloco._state.member import Member

STEPS_MIN = 100
STEPS_MAX = 4000


def length(rise_steps: int, last_trial: int) -> int:
    """Return a trial's steps: as many as the fault took to show, or twice a trial that missed it."""
    return min(max(STEPS_MIN, rise_steps, 2 * last_trial), STEPS_MAX)


class Trial:
    """One trial. `then` learns whether it was passed.

    is_evaluating: the member takes no steps meanwhile.
    """

    def __init__(self, member: Member, last_step: int, then: Callable[[bool], None]) -> None:
        self._member = member
        self._last_step = last_step
        self._then = then
        self.is_evaluating = False

    def on_trained(self, step: int, *, is_alarmed: bool) -> None:
        """`is_alarmed` says that the training loss has risen, which may end the trial early."""
        member = self._member
        is_over = step >= self._last_step
        if self.is_evaluating or not (is_over or is_alarmed):
            return
        self.is_evaluating = True
        member.has_borrowed_slot = True
        member.out.ask(ReadShared("", SNAPSHOT), Combined, lambda _: None)
        member.out.ask(
            Evaluate("", (OWN, SNAPSHOT)), Evaluated, lambda reply: self._judge(reply, is_over=is_over)
        )

    def _judge(self, reply: Evaluated | None, *, is_over: bool) -> None:
        member = self._member
        self.is_evaluating = False
        own, shared = reply.losses if reply else (math.nan, math.nan)
        work = member.history.applied.work
        found = Measured(own, work + member.local_work)
        if is_spoilt(member.ctx.manifest, found, Measured(shared, work), is_suspected=True):
            self._then(False)
        elif is_over:
            self._then(True)
