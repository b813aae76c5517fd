"""When a node saves: often while that is cheap, and no more than its disk should bear."""

import math

from p2ptrain.coordination import wear
from p2ptrain.protocol import inputs
from p2ptrain.protocol.effects import SetTimer
from p2ptrain.protocol.types import Seconds

SAVE_NOW = inputs.TimerFired("save")
"""A command wants to read the current weights."""

CHECKPOINT_TIMER = "checkpoint"
CHECKPOINT_MIN_S: Seconds = 5.0
CHECKPOINT_MAX_S: Seconds = 600.0
CHECKPOINT_SHARE, CHECKPOINT_SHARE_MIN = 0.02, 0.005
"""The fraction of time to spend on checkpoints at first and later, within the two intervals above (guess)."""

FIRST_S_PER_PARAMETER, FIRST_MAX_S = 4e-8, 0.6
"""The time assumed for a run's first checkpoint: 16 bytes at 400 MB/s. The bound keeps it within 30 s, or a
computer that keeps crashing would never save."""

FIRST_MINUTES_S: Seconds = 600.0
"""Until a checkpoint has this much training, the next comes after half as much again. A PC that cannot bear
the load fails early, and would otherwise lose all that it has done (guess)."""


def schedule_checkpoint(took_s: Seconds = 0.0, trained_s: Seconds = 0.0) -> SetTimer:
    """Schedule the next checkpoint, given how long the last one took and how long the trainer has run.

    A trainer that has run for long will hardly fail soon, and each checkpoint wears the disk.
    """
    wait_s = min(max(trained_s / 4, took_s / CHECKPOINT_SHARE), took_s / CHECKPOINT_SHARE_MIN)
    return _after(wait_s)


class CheckpointSchedule:
    def __init__(self) -> None:
        self._parameters = 0
        self._ready_at: Seconds = 0.0
        self._saved_at: Seconds = -math.inf
        self._saved_step = 0

    def on_ready(self, now: Seconds, event: inputs.TrainerReady) -> SetTimer:
        """A trainer's first checkpoint comes early, so that a computer that keeps crashing still saves."""
        self._parameters = event.parameters
        self._ready_at = now
        self._saved_at = -math.inf
        if event.step:
            return _after(wear.apart_s(event.parameters))
        return schedule_checkpoint(min(FIRST_S_PER_PARAMETER * event.parameters, FIRST_MAX_S))

    def on_saved(self, now: Seconds, event: inputs.Saved) -> SetTimer:
        self._saved_at, self._saved_step = now, event.step
        return schedule_checkpoint(event.seconds, now - self._ready_at)

    def postponed(self, now: Seconds, step_s: Seconds, *, is_shared: bool) -> SetTimer | None:
        """Return when to ask again, if it is too early. By then its partners may have left."""
        apart_s = wear.apart_s(self._parameters, is_shared=is_shared)
        if 0 < (trained_s := self._saved_step * step_s) < FIRST_MINUTES_S:
            apart_s = min(apart_s, trained_s / 2)
        left_s = self._saved_at + apart_s - now
        return _after(left_s) if left_s > CHECKPOINT_MIN_S else None


def _after(wait_s: Seconds) -> SetTimer:
    return SetTimer(CHECKPOINT_TIMER, min(CHECKPOINT_MAX_S, max(CHECKPOINT_MIN_S, wait_s)))
