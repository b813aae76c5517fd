"""Lets two groups of processes run in turn, so that a computer's changing speed affects both alike."""

import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import cycle
from threading import Event, Thread

import psutil

from p2ptrain.protocol.types import Seconds

SLICE_S: Seconds = 0.5
"""Long enough for the caches not to matter, and too short for any timeout."""


@contextmanager
def alternating(first: Sequence[int], second: Sequence[int]) -> Iterator[None]:
    """Give each group of process ids half of the time."""
    groups, is_over = [[psutil.Process(pid) for pid in pids] for pids in (first, second)], Event()

    def signal(group: list[psutil.Process], *, runs: bool) -> None:
        for process in group:
            with suppress(psutil.NoSuchProcess):
                process.resume() if runs else process.suspend()

    def alternate() -> None:
        until = time.monotonic()
        for resting, running in cycle((groups, groups[::-1])):
            signal(resting, runs=False)  # first, or it would run on while the others crowd this thread out
            signal(running, runs=True)
            if is_over.wait((until := until + SLICE_S) - time.monotonic()):
                return signal(resting, runs=True)

    (thread := Thread(target=alternate)).start()
    try:
        yield
    finally:
        is_over.set()
        thread.join()
