"""Halves a member's learning rate when its training diverges, and doubles it again after sound steps."""

from msgspec import Struct, field
from msgspec.structs import replace

from p2ptrain.coordination.progress import Progress
from p2ptrain.protocol.effects import Adopt, Effect, Note
from p2ptrain.protocol.types import OWN

RECOVERY_STEPS = 250
"""The wait before the rate doubles is this, doubled for each divergence in a row."""


class Setbacks(Struct, frozen=True):
    """What a checkpoint keeps of a member's divergences.

    count: of those in a row. The row ends once the full learning rate has lasted for one wait.
    changed_at: the step at which the learning rate last changed.
    owes_probation: a probation has yet to be passed, so a restart must not let the member into the rounds.
    """

    count: int = 0
    changed_at: int = 0
    owes_probation: bool = field(default=False, name="owes_trial")


class Backoff:
    def __init__(self, own: Progress, saved: Setbacks) -> None:
        self._own = own
        self.setbacks = saved

    def halve(self, *, is_new: bool) -> Note:
        """Halve the learning rate, and return the event to log.

        A probation that fails again is no new divergence.
        """
        self.setbacks = Setbacks(self.setbacks.count + is_new, self._own.step)
        note = self._own.diverge()
        return note if is_new else replace(note, event="trial_failed")

    def recover(self) -> list[Effect]:
        """Double a lowered learning rate if that is due."""
        own = self._own
        count = self.setbacks.count
        if own.step - self.setbacks.changed_at < RECOVERY_STEPS << count:
            return []
        if own.lr_scale >= 1:
            self.setbacks = Setbacks()
            return []
        own.lr_scale = min(1.0, 2 * own.lr_scale)
        self.setbacks = Setbacks(count, own.step)
        return [Note("rate_raised", {"lr_scale": own.lr_scale}), Adopt("rate", OWN, lr_scale=own.lr_scale)]
