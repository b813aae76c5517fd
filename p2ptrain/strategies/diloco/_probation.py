"""Keeps a member out of the rounds while its loss climbs, so that a slow fault spoils only its own weights.

By the time that local weights are spoilt, the shared ones have followed them most of the way. So the member
leaves at half that rise, and trains on alone. It returns as soon as its loss stops climbing. Nobody is blamed
for that much, because sound training can rise as far.
"""

import math
from collections.abc import Callable

from p2ptrain.protocol.effects import Note
from p2ptrain.strategies.diloco._history.engine import Engine
from p2ptrain.strategies.diloco._state.rises import DOUBTFUL, NOTICEABLE, raised

CHECK_STEPS = 100
"""The loss is compared over this many steps."""


class Probation:
    """All losses are validation losses of the local weights.

    `drop_steps` is called if it ends at a higher loss than it began with. A fault that has passed meanwhile
    would otherwise reach the shared weights after all.
    """

    def __init__(self, rounds: Engine, drop_steps: Callable[[], None]) -> None:
        self._drop_steps = drop_steps
        self._rounds = rounds
        self._gpu = rounds.own.gpu
        self._lowest_loss = math.inf
        self._steady_loss = math.inf
        self._first_loss = math.inf
        self._checked_loss = math.inf
        self._checked_step = 0
        self._asked_step = 0

    def limit(self, best: float) -> float:
        """Return the loss at which it begins. One that the member came or passed with is no rise.

        `best` is that of the best weights. They are kept only now and then, so later losses can be lower.
        """
        if self._gpu.is_on_probation:
            return math.inf
        return max(raised(min(best, self._lowest_loss), DOUBTFUL), raised(self._steady_loss, NOTICEABLE))

    def take_evaluation(self, step: int) -> bool:
        """Return whether an evaluation is due, and count it."""
        is_due = self._gpu.is_on_probation and step >= self._asked_step + CHECK_STEPS
        if is_due:
            self._asked_step = step
        return is_due

    def on_evaluated(self, loss: float, best: float, step: int) -> None:
        self._lowest_loss = min(self._lowest_loss, loss)
        if self._gpu.is_on_probation:
            self._check(loss, step)
        elif loss > self.limit(best) and self._rounds.record is not None:
            self._gpu.is_on_probation = True
            self._rounds.member.out.add(Note("probation_began", {"loss": loss}))
            self._first_loss = loss
            self._compare_later_with(loss, step)
        else:
            self._steady_loss = min(self._steady_loss, loss)

    def _check(self, loss: float, step: int) -> None:
        if step < self._checked_step + CHECK_STEPS:
            return
        if loss > self._checked_loss:
            self._compare_later_with(loss, step)
        elif loss > raised(self._first_loss, NOTICEABLE):
            self._drop_steps()
            self._end()
        else:
            self._steady_loss = self._checked_loss
            self._end()

    def _compare_later_with(self, loss: float, step: int) -> None:
        self._checked_loss = loss
        self._checked_step = self._asked_step = step

    def reset(self, loss: float = math.inf) -> None:
        """End it if it lasts, and count rises from this loss; by default from the next one."""
        self._end()
        self._lowest_loss = self._steady_loss = loss

    def _end(self) -> None:
        if self._gpu.is_on_probation:
            self._gpu.is_on_probation = False
            self._rounds.member.out.add(Note("probation_ended"))
