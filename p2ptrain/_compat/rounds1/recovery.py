"""How a member of the first protocol goes back after divergence. Today's way is `diloco/_recovery.py`."""

import math

from p2ptrain._compat.rounds1.engine import Rounds
from p2ptrain.coordination.progress import Progress
from p2ptrain.protocol.effects import Adopt, Effect, OptimizerState
from p2ptrain.protocol.inputs import Evaluated, Trained
from p2ptrain.protocol.shared_effects import ReadShared
from p2ptrain.protocol.types import OWN

LOSS_STEPS = 32
SPOILT = 0.5
"""A history is spoilt if the mean loss of this many steps has risen by this share of its best value, and
also by this share of what was gained since the start."""


class LossWatch:
    """The last defence: whatever a leader and its friends do, a member sees its own training loss.

    first: the loss at the start of the run; None until known.
    """

    def __init__(self) -> None:
        self.first: float | None = None
        self.forget()

    def forget(self) -> None:
        self._best = math.inf
        self._sum = 0.0
        self._steps = 0

    def is_spoilt(self, steps: int, loss: float) -> bool:
        """Record the mean loss of some steps, and return whether the weights have been ruined."""
        if not math.isfinite(loss):
            return False
        self.first = loss if self.first is None else self.first
        self._sum += steps * loss
        self._steps += steps
        if self._steps < LOSS_STEPS:
            return False
        mean = self._sum / self._steps
        self._sum = 0.0
        self._steps = 0
        best = self._best = min(self._best, mean)
        return mean - best > SPOILT * max(abs(best), self.first - best)


class FirstRecovery:
    def __init__(self, own: Progress, rounds: Rounds, first_loss: float | None) -> None:
        self._own = own
        self._rounds = rounds
        self._ctx = rounds.member.ctx
        self._failures_in_a_row = 0
        self._has_failed = False
        self.watch = LossWatch()
        self.watch.first = first_loss

    def on_evaluated(self, event: Evaluated) -> None:
        self._has_failed = not math.isfinite(event.losses[0])

    def on_trained(self, event: Trained, steps: int) -> list[Effect]:
        """Return the way back to good weights, if these steps show that it is needed."""
        self._failures_in_a_row = self._failures_in_a_row + 1 if self._has_diverged(event) else 0
        is_in_rounds = self._rounds.record is not None
        # The member first blames its own steps. If it diverges again at once, the shared weights are bad.
        if self._failures_in_a_row == 1 and is_in_rounds:
            note = self._own.diverge()
            return [
                note,
                ReadShared("back", OWN),
                Adopt("back", OWN, OptimizerState.RESET, self._own.lr_scale),
            ]
        is_spoilt = self.watch.is_spoilt(steps, event.loss)
        if not (self._failures_in_a_row or (is_spoilt and is_in_rounds)):
            return []
        effects = self._own.recover(self._ctx, self._ctx.manifest.seed)
        self.watch.forget()
        if is_in_rounds:
            self._rounds.start_over("the loss has risen far above its best")
        return effects + self._rounds.handle(None)

    def _has_diverged(self, event: Trained) -> bool:
        if not self._ctx.manifest.is_attached:
            return not math.isfinite(event.loss)
        # A script reports no training loss, so its last evaluation counts, once.
        has_failed = self._has_failed
        self._has_failed = False
        return has_failed
