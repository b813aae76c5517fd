"""What the trainer is busy with, for whoever shows it to a waiting user. Does not import torch.

Slow code says what it does with `doing`. A status line or the daemon's link asks for `current` now and then.
"""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from threading import Event

from p2ptrain.protocol.types import Seconds

NOTICEABLE_S: Seconds = 2.0


@dataclass(eq=False)
class Activity:
    """`done` counts up to `total`, in any unit. A total of 0 is unknown."""

    what: str
    total: float
    done: float = 0.0
    since: Seconds = field(default_factory=time.monotonic)

    @property
    def is_long(self) -> bool:
        return time.monotonic() - self.since >= NOTICEABLE_S

    def __str__(self) -> str:
        return f"{self.what}, {min(int(100 * self.done / self.total), 99)} %" if self.total else self.what


_running: list[Activity] = []

warnings: dict[object, str] = {}
"""What is wrong with the data right now, by whoever found it. `status` shows the first."""

slowed: dict[str, str] = {}
"""Why the GPU takes slower steps than it could, by what it does without. `status` shows all."""

has_waited = Event()
"""Set again and again by whoever waits for members to send a file, so that this is not taken for a freeze."""


@contextmanager
def doing(what: str, total: float = 0) -> Iterator[Activity]:
    activity = Activity(what, total)
    _running.append(activity)
    try:
        yield activity
    finally:
        _running.remove(activity)


def current() -> str:
    """Describe the outermost activity that has taken long, and how far its innermost part is; or nothing."""
    running = list(_running)
    if not running or not running[0].is_long:
        return ""
    return ": ".join(map(str, dict.fromkeys([running[0], running[-1]])))
