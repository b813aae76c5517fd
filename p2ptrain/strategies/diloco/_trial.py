"""Lets a GPU whose steps have spoilt good weights show that they are sound again, at no risk to others.

An evaluation cannot show that, because the fault may lie in the backward pass. So the member stays out of the
rounds, and trains alone from the shared weights. It passes if these steps leave their loss steady, and fails
if they raise it clearly. In between, the trial goes on for as long as the loss climbs.
"""

import math
from collections.abc import Callable, Sequence
from enum import Enum, auto

from p2ptrain.protocol.effects import Evaluate
from p2ptrain.protocol.inputs import Combined, Evaluated
from p2ptrain.protocol.shared_effects import ReadShared
from p2ptrain.protocol.types import OWN, SNAPSHOT
from p2ptrain.strategies.diloco._history.soundness import Measured, is_spoilt
from p2ptrain.strategies.diloco._state.member import Member
from p2ptrain.strategies.diloco._state.rises import DOUBTFUL, NOTICEABLE, raised

STEPS_MIN = 100
STEPS_MAX = 4000


class Verdict(Enum):
    SOUND = auto()
    """The steps stay, like any work that was done alone."""
    RECOVERED = auto()
    """The loss has risen, but is steady now. So the member may return, though without these steps."""
    FAILED = auto()


def rise_steps(evaluations: Sequence[tuple[int, float]], shared_loss: float, step: int) -> int:
    """Return the steps since the local weights were last as good as the shared ones are now.

    `evaluations` are pairs of a step and a loss, oldest first.
    """
    good = [at for at, loss in evaluations if loss <= raised(shared_loss, NOTICEABLE)]
    return step - max(good, default=evaluations[0][0])


def length(rise_steps: int, last_trial: int) -> int:
    """Return a trial's steps: half of those that spoilt the weights, or twice a trial that missed a fault."""
    return min(max(STEPS_MIN, rise_steps // 2, 2 * last_trial), STEPS_MAX)


class Trial:
    """One trial. `then` learns its verdict.

    is_evaluating: the member takes no steps meanwhile.
    """

    def __init__(self, member: Member, last_step: int, then: Callable[[Verdict], None]) -> None:
        self._member = member
        self._last_step = last_step
        self._then = then
        self._checked_loss = -math.inf
        self._has_steps_left = True
        self.is_evaluating = False

    def on_trained(self, step: int, *, is_alarmed: bool) -> None:
        """`is_alarmed` says that the training loss has risen, which may end the trial early."""
        if is_alarmed or step >= self._last_step:
            self._evaluate(step)

    def on_steps_done(self) -> None:
        """The run is over, so the steps so far decide."""
        self._has_steps_left = False
        self._evaluate(self._last_step)

    def _evaluate(self, step: int) -> None:
        member = self._member
        if self.is_evaluating:
            return
        self.is_evaluating = True
        member.has_borrowed_slot = True
        member.out.ask(ReadShared("", SNAPSHOT), Combined, lambda _: None)
        member.out.ask(Evaluate("", (OWN, SNAPSHOT)), Evaluated, lambda reply: self._judge(reply, step))

    def _judge(self, reply: Evaluated | None, step: int) -> None:
        member = self._member
        self.is_evaluating = False
        own, shared = reply.losses if reply else (math.nan, math.nan)
        work = member.history.applied.work
        found = Measured(own, work + member.local_work)
        has_risen = own > raised(shared, NOTICEABLE)
        if is_spoilt(member.ctx.manifest, found, Measured(shared, work), DOUBTFUL):
            self._then(Verdict.FAILED)
        elif step < self._last_step:
            return
        elif has_risen and own > self._checked_loss and self._has_steps_left:
            self._checked_loss = own
            self._last_step = step + STEPS_MIN
        else:
            self._then(Verdict.RECOVERED if has_risen else Verdict.SOUND)
