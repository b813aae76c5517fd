"""Threads for what may hang: a driver, a frozen screen, a disk that is gone.

A process that works for the daemon: it yields to the owner's programs, and its pipes end with it.

The only place of the daemon that reads the monotonic clock.
"""

import asyncio
import contextlib
import shlex
import subprocess
import sys
from collections.abc import Callable, Mapping
from concurrent.futures import Executor, Future
from pathlib import Path
from threading import Thread
from typing import Any

import psutil

from p2ptrain.protocol.limits import KIB
from p2ptrain.protocol.types import Seconds


def now() -> Seconds:
    """Return monotonic seconds, the ones that the event loop's timers count in."""
    return asyncio.get_running_loop().time()


LAST_WORDS_S: Seconds = 1.0
"""So long after its end its pipes are read."""

NICENESS = 5
"""Training yields to the owner's programs and to the daemon, which must answer peers in time."""

OOM_SCORE = 500
"""When memory runs out, Linux ends whoever has most of it, in thousandths; a trainer counts for more."""


async def start(*command: str, environment: Mapping[str, str]) -> asyncio.subprocess.Process:
    """Start a command with three pipes.

    Raises:
        OSError: the system refuses.
    """
    loop = asyncio.get_running_loop()
    ends = await loop.subprocess_exec(
        lambda: _Ends(64 * KIB, loop),  # as asyncio has it
        *command,
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
        env=environment,
    )
    process = asyncio.subprocess.Process(*ends, loop)
    be_nice(process.pid)
    return process


def kill(process: asyncio.subprocess.Process | None) -> None:
    """End it at once, if it still runs."""
    if process is not None:
        with contextlib.suppress(ProcessLookupError):
            process.kill()


def is_started_by(pid: int, started: int) -> bool:
    """Say whether a process is the one that was started, or its child: Python in a venv on Windows is."""
    try:
        return pid == started or any(parent.pid == started for parent in psutil.Process(pid).parents())
    except psutil.Error:
        return False


def command_line(*words: str) -> str:
    """Write a command for this system's shell."""
    return subprocess.list2cmdline(words) if sys.platform == "win32" else shlex.join(words)


class _Ends(asyncio.subprocess.SubprocessStreamProtocol):
    """The pipes of a process. They end with it, though what it started may live on and hold them."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._close = transport.close

    def process_exited(self) -> None:
        super().process_exited()
        asyncio.get_running_loop().call_later(LAST_WORDS_S, self._close)


def be_nice(pid: int) -> None:
    """Let a process yield processor and memory."""
    with contextlib.suppress(OSError):  # this is not Linux
        Path(f"/proc/{pid}/oom_score_adj").write_text(f"{OOM_SCORE}")
    with contextlib.suppress(psutil.Error, OSError):
        if sys.platform == "win32":
            psutil.Process(pid).nice(psutil.BELOW_NORMAL_PRIORITY_CLASS)
        else:
            psutil.Process(pid).nice(NICENESS)


class Loose(Executor):
    """Does each thing in a thread of its own, for which nobody waits at the end of the program."""

    def submit(self, work: Callable[..., Any], /, *args: Any, **named: Any) -> Future[Any]:
        """Begin something."""
        answer: Future[Any] = Future()

        def run() -> None:
            try:
                answer.set_result(work(*args, **named))
            except Exception as error:  # noqa: BLE001 - whoever asked gets it
                answer.set_exception(error)

        Thread(target=run, daemon=True).start()
        return answer
