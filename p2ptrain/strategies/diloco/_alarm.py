"""Watches the training loss, which is free but noisy, and says when a rise calls for an evaluation."""

import math

from p2ptrain.protocol.rate_limit import TokenBucket
from p2ptrain.protocol.types import Seconds
from p2ptrain.strategies.diloco._state.rises import DOUBTFUL, NOTICEABLE, raised

SMOOTHED_STEPS = 16

TIME_SHARE = 0.02
"""At most this share of the time goes to such evaluations, in case the training loss is only noisy."""

AT_ONCE = 6
"""So many may follow each other at once, because a fault takes several to track down."""


class Alarm:
    """loss: the smoothed training loss; NaN until there is one."""

    def __init__(self) -> None:
        self.loss = math.nan
        self._usual = math.inf
        self._rise = DOUBTFUL
        self._evaluations = TokenBucket(0.0, AT_ONCE)
        self._awaits_evaluation = False

    def follow(self, loss: float, steps: int) -> bool:
        """Take in the mean loss of some steps, and return whether it has risen since it was accepted."""
        share = 1.0 if math.isnan(self.loss) else min(1.0, steps / SMOOTHED_STEPS)
        self.loss = loss if share == 1 else self.loss + share * (loss - self.loss)
        if math.isinf(self._usual):
            self._usual = self.loss
        return self.loss > raised(self._usual, self._rise)

    def take_evaluation(self, now: Seconds) -> bool:
        """Return whether there is time for an evaluation, and count it."""
        if self._awaits_evaluation:
            return False
        self._awaits_evaluation = self._evaluations.take(now)
        return self._awaits_evaluation

    def on_evaluated(self, seconds: Seconds) -> None:
        self._awaits_evaluation = False
        self._evaluations.per_s = TIME_SHARE / max(seconds, 1e-3)

    def accept(self, room: float = DOUBTFUL) -> None:
        """Ring again once the loss is higher than now by the share `room`, or by a doubtful one."""
        self._rise = min(max(NOTICEABLE, room), DOUBTFUL)
        if math.isfinite(self.loss):
            self._usual = self.loss

    def smooth_anew(self) -> None:
        """The next steps are on other weights, but a higher loss on those still counts as a rise."""
        self.loss = math.nan

    def forget(self) -> None:
        self.loss = math.nan
        self._usual = math.inf
