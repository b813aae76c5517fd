"""Asks the trainer for steps, with the batch and the learning rate that the current round calls for."""

import math

from msgspec.structs import replace

from p2ptrain.coordination.progress import Progress
from p2ptrain.protocol.effects import Train
from p2ptrain.protocol.inputs import Trained, TrainerReady
from p2ptrain.protocol.types import Seconds
from p2ptrain.strategies.diloco.config import Config
from p2ptrain.strategies.diloco.messages import Record
from p2ptrain.strategies.diloco.state.member import Member
from p2ptrain.strategies.diloco.stats import Stats

TRAIN_S: Seconds = 2.0
"""Steps are requested for this long at a time."""

ROUND_STEPS = 50
"""Data that is divided anew changes this often, and a member that lags by more takes the others' rate."""


class Steps:
    """Keeps one request for steps open at a time.

    are_awaited: a request has not been answered yet.
    """

    def __init__(
        self, member: Member, own: Progress, stats: Stats, config: Config, ready: TrainerReady
    ) -> None:
        self._member = member
        self._ctx = member.ctx
        self._own = own
        self._stats = stats
        self._config = config
        # A script cannot be told to take no steps, and the statistics of batch norm come only from steps.
        self._may_skip = not member.ctx.manifest.is_attached and ready.numbers <= ready.parameters
        self.are_awaited = False

    def request(self, record: Record | None, members: int) -> Train:
        """Return the next request. The learning rate is that for so many `members`."""
        own = self._own
        self.are_awaited = True
        batch, step_s = self._stats.begin(record)
        steps = max(1, min(round(TRAIN_S / step_s), 1000)) if step_s else 2
        train = replace(own.train(self._ctx, steps), round=own.step // ROUND_STEPS, batch=batch, members=1)
        if record is None:
            return train
        # A member that was away would undo, at its high rate, what the others gain from their low one.
        lag = record.step - own.step
        if lag > ROUND_STEPS and not self._ctx.count.planned:
            train = replace(train, ahead=max(train.ahead, lag))
        if self._config.scale_lr:
            train = replace(train, members=members)
        return replace(train, gain=1.0)

    def on_trained(self, event: Trained, record: Record | None) -> int:
        """Take in the trainer's answer, and return how many steps it took."""
        steps = event.step - self._own.step
        self.are_awaited = False
        self._own.update(event)
        self._stats.on_trained(event, record)
        return steps

    def are_done(self, *, has_run_ended: bool) -> bool:
        """Return whether the member has taken its steps, or has come too late to take any."""
        came_after_end = has_run_ended and not self._own.step and self._may_skip
        return self._own.is_done(self._ctx) or came_after_end

    def forecast_end(self, last_cycle_s: Seconds) -> None:
        """Tell the rounds when this member will be ready for a last cycle of that length."""
        work = self._member.work
        work.expect_end(self._ctx.now, self._left_s() - last_cycle_s)
        work.is_done |= self._own.is_done(self._ctx)

    def _left_s(self) -> Seconds:
        """Return how long this member will go on training with others; inf if that is not known."""
        member = self._member
        record = member.history.latest  # also between two leaders
        if record is None or not record.step_s or not member.goal:
            return math.inf
        left_s = self._own.steps_left(self._ctx, 0) * record.step_s
        if self._ctx.count.planned:  # a goal in tokens is reached by all together
            return left_s / member.advancing(max(1, len(record.weighed)))
        return left_s
