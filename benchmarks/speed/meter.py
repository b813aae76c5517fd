"""Runs programs, and measures all that descend from this process. It needs Linux."""

import ctypes
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Self

import psutil

from benchmarks.speed.figures import Cost

SAMPLE_S = 0.05
CPU_MAX_S, WALL_MAX_S = 300.0, 900.0
"""A measurement is given up after either. The slowest, a whole run on 200 chats, takes over 150 s."""

PR_SET_CHILD_SUBREAPER = 36


class NotMeasuredError(Exception):
    """A program has failed, or takes too long."""


def descendants(parent: int) -> Iterator[psutil.Process]:
    """Yield parents first. psutil's own search reads every process of the computer, which is slow."""
    for file in Path(f"/proc/{parent}/task").glob("*/children"):
        with suppress(OSError, psutil.Error):
            for child in map(int, file.read_text("ascii").split()):
                yield psutil.Process(child)
                yield from descendants(child)


def usage() -> tuple[float, int]:
    """Return the CPU seconds of all descendants so far, and their resident bytes now."""
    seconds, memories = sum(os.times()[2:4]), set()  # until its `exec`, a child has its parent's memory
    for process in descendants(os.getpid()):
        with suppress(psutil.Error):
            seconds += sum(process.cpu_times()[:4])
            memories.add(process.memory_info())
    return seconds, sum(one.rss for one in memories)


class Program:
    """A run of Python, whose output goes to files in `folder`."""

    def __init__(self, words: list[str], folder: Path, variables: Mapping[str, str]) -> None:
        self._words, self._out, self._errors = words, folder / "out.txt", folder / "errors.txt"
        with self._out.open("w") as out, self._errors.open("w") as errors:
            self._process = subprocess.Popen(
                [sys.executable, *words],
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=errors,
                cwd=folder,
                env=variables,
            )
        # Threads on two hardware threads of one core would each count all the time that they share.
        os.sched_setaffinity(self._process.pid, {max(os.sched_getaffinity(0))})

    def has_ended(self) -> bool:
        """Raise NotMeasuredError if it has failed."""
        if code := self._process.poll():
            said = self._errors.read_text("utf-8", "replace").strip()[-600:]
            raise NotMeasuredError(f"`{' '.join(self._words)}` exited with {code}: {said}")
        return code == 0

    def dots(self) -> int:
        """Return how far a plain script is: it prints a dot for each step."""
        self.has_ended()
        return self._out.stat().st_size


class Meter:
    """Measures from its creation. Memory is sampled only while it waits."""

    def __init__(self) -> None:
        self._began, (self._before, self._peak) = time.perf_counter(), usage()
        self.cost = Cost(0, 0, 0)

    def until(self, is_done: Callable[[], object]) -> Self:
        while True:
            has_ended = is_done()
            seconds, resident = usage()
            self._peak = max(self._peak, resident)
            self.cost = Cost(seconds - self._before, time.perf_counter() - self._began, self._peak / 1e6)
            if has_ended:
                return self
            if self.cost.cpu_s > CPU_MAX_S or self.cost.wall_s > WALL_MAX_S:
                raise NotMeasuredError(f"given up after {self.cost.cpu_s:.0f} s of CPU time")
            time.sleep(min(SAMPLE_S, self.cost.wall_s / 10))  # a quick command needs samples too

    def until_spent(self, cpu_s: float, *programs: Program) -> Self:
        return self.until(lambda: any(one.has_ended() for one in programs) or self.cost.cpu_s >= cpu_s)

    def until_quiet(self) -> Self:
        """Wait until no thread of any descendant runs, or waits for a core."""
        return self.until(lambda: not any(_is_any_running() or time.sleep(SAMPLE_S) for _ in range(5)))


def _is_any_running() -> bool:
    for process in descendants(os.getpid()):
        with suppress(psutil.Error, OSError):
            if any(psutil.Process(one.id).status() == psutil.STATUS_RUNNING for one in process.threads()):
                return True
    return False


@contextmanager
def ending_descendants() -> Iterator[None]:
    """Adopt orphans such as a detached daemon, so that they count. At the end, kill what is left."""
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    try:
        yield
    finally:
        while left := list(descendants(os.getpid())):
            for process in left:
                with suppress(psutil.Error):
                    process.kill()
            with suppress(ChildProcessError):
                os.wait()
