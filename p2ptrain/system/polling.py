"""Waits for something in another process."""

import time
from collections.abc import Callable

POLL_INTERVAL_S = 0.1


def poll[T](condition: Callable[[], T], timeout_s: float) -> T:
    """Call `condition` until its result is true or the time is up, and return the last result."""
    deadline = time.monotonic() + timeout_s
    while not (result := condition()) and time.monotonic() < deadline:
        time.sleep(POLL_INTERVAL_S)
    return result
