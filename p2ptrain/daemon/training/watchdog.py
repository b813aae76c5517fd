"""Notices a trainer process that has frozen, as when a GPU's driver hangs.

A thread of the trainer reports every few seconds. If the whole process is frozen, those reports stop. If only
the thread that trains is stuck, they say for how long it has been at one piece of work.
"""

from p2ptrain.control.api import Finding
from p2ptrain.display.formatting import human_seconds
from p2ptrain.protocol.types import Seconds
from p2ptrain.trainer.process.messages import TrainerActivity

TICK_S: Seconds = 5.0
"""Time is counted in ticks, so that a computer's sleep does not look like a frozen trainer."""

SILENT_S: Seconds = 60.0
"""No library keeps Python's other threads waiting this long, unless the computer swaps (guess)."""

LOADING_S: Seconds = 600.0
"""Before its first report it imports torch, which is slow beside a virus scanner or on a network disk."""

STUCK_S: Seconds = 300.0
STUCK_FACTOR = 5.0
"""A piece of work may take this long, or this many times as long as the longest before it (guess)."""

EXPLAINED_S: Seconds = 3600.0
"""For loading, and for work that the trainer says it is doing, such as compiling (guess)."""

HEALTHY_S: Seconds = 3600.0
"""After this long without freezing, the earlier times are forgotten."""

REMEDY = "if it happens again, restart the computer, update the GPU's driver, and undo any overclocking"


class Watchdog:
    """Each restart doubles its patience, so that work which is only slow gets done in the end.

    Attributes:
        verdict: why the current or last process was killed, if it was.
    """

    def __init__(self) -> None:
        self._restarts = 0
        self._healthy_s: Seconds = 0.0
        self._longest_s: Seconds = 0.0
        self._silent_s: Seconds = 0.0
        self._last: TrainerActivity | None = None
        self.verdict = ""

    def on_start(self) -> None:
        self._silent_s, self._last, self.verdict = 0.0, None, ""

    def on_report(self, report: TrainerActivity) -> None:
        if self._last and not self._last.text and report.busy_s < self._last.busy_s:
            self._longest_s = max(self._longest_s, self._last.busy_s)
        self._silent_s, self._last = 0.0, report

    def tick(self, *, is_loading: bool) -> str:
        """Count `TICK_S` of a running process. Return why it must be killed, or an empty string."""
        self._silent_s += TICK_S if self._last or is_loading else 0.0
        self._healthy_s += TICK_S
        if self._healthy_s > HEALTHY_S * 2**self._restarts:
            self._restarts = 0
        if not self.verdict and (waited_s := self._overdue_s(is_loading)):
            self.verdict = f"the trainer froze for {human_seconds(waited_s)}"
            self._restarts, self._healthy_s = self._restarts + 1, 0.0
        return self.verdict

    def _overdue_s(self, is_loading: bool) -> Seconds:
        patience, last = 2**self._restarts, self._last
        if self._silent_s >= patience * (SILENT_S if last else LOADING_S):
            return self._silent_s
        if last is None:
            return 0.0
        is_slow_work = is_loading or last.text
        allowed_s = EXPLAINED_S if is_slow_work else max(STUCK_S, STUCK_FACTOR * self._longest_s)
        return last.busy_s if last.busy_s >= patience * allowed_s else 0.0

    @property
    def stall(self) -> str:
        """Describe a silence that is not yet long enough for a restart."""
        if self._last is None or self._silent_s < SILENT_S / 2:
            return ""
        return f"the trainer has not answered for {human_seconds(self._silent_s)}, and will be restarted"

    @property
    def trouble(self) -> Finding | None:
        if self.verdict and self._healthy_s >= SILENT_S:  # a process inside a hung driver cannot be killed
            seen = f"{self.verdict}, and cannot be ended"
            return Finding("trainer", "failure", seen, "restart the computer")
        if self._restarts:
            seen = "the trainer froze, and was restarted from its last checkpoint"
            return Finding("trainer", "warning", seen, REMEDY)
        return None
