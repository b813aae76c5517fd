"""Decides how long a member waits for its equals, in rounds that have no coordinator."""

from collections.abc import Sequence
from typing import Protocol

from p2ptrain.protocol.types import Seconds

START_S = 30.0
"""The least wait for members that are still starting, since training alone is of little use (guess)."""

LATE_S = 5.0
"""Members are awaited for as long as the last local round took, but at least this long (guess)."""


class Awaited(Protocol):
    is_late: bool


class Lockstep:
    """since, round_s: when the last local round ended, and how long it took."""

    since: Seconds = 0.0
    round_s: Seconds = 0.0

    def __init__(self, silence_s: Seconds) -> None:
        self._silence_s = silence_s

    def has_stalled(self, now: Seconds, moved: Seconds, work_s: Seconds) -> bool:
        """Return whether to give up a start that last `moved` then, and whose next step takes `work_s`."""
        return now - moved > max(START_S, self._silence_s) + work_s

    def is_silent(self, now: Seconds, heard: Seconds) -> bool:
        return now - heard >= self._silence_s + 3 * self.round_s

    def close(self, now: Seconds, missing: Sequence[Awaited], *, is_useless: bool) -> bool:
        """Return whether the round is over. One that `is_useless` so far waits longer.

        A member that misses the deadline is not awaited again.
        """
        if is_useless and not self.is_silent(now, self.since):
            return False
        if now - self.since > max(LATE_S, self.round_s):
            for one in missing:
                one.is_late = True
        return all(one.is_late for one in missing)
