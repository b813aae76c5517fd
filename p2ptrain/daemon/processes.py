"""Child processes: starting them at low priority, recognising and killing them, and quoting commands."""

import asyncio
import contextlib
import sys
from collections.abc import Mapping
from pathlib import Path

import psutil

from p2ptrain.protocol.limits import KIB
from p2ptrain.protocol.types import Seconds
from p2ptrain.system import portable

DRAIN_S: Seconds = 1.0
"""How long a process's pipes are still read after it exits."""

NICENESS = 5
"""Training yields to the user's programs and to the daemon, which must answer peers in time."""

OOM_SCORE = 500
"""Makes Linux kill the trainer first when memory runs out. In thousandths of total memory."""


async def start(*command: str, environment: Mapping[str, str]) -> asyncio.subprocess.Process:
    """Start a low-priority process with three pipes, or raise OSError."""
    loop = asyncio.get_running_loop()
    pair = await loop.subprocess_exec(
        lambda: _PipeProtocol(64 * KIB, loop),  # asyncio's default limit
        *command,
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
        env=environment,
        creationflags=portable.NO_WINDOW,  # it must outlive a closed terminal, to save
    )
    process = asyncio.subprocess.Process(*pair, loop)
    be_nice(process.pid)
    return process


def kill(process: asyncio.subprocess.Process | None) -> None:
    if process is not None:
        with contextlib.suppress(ProcessLookupError):
            process.kill()


def is_started_by(pid: int, started: int) -> bool:
    """Return whether `pid` is `started` or a descendant, as Python in a Windows venv is."""
    try:
        return pid == started or any(one.pid == pid for one in psutil.Process(started).children(True))
    except psutil.Error, OSError:
        return False


class _PipeProtocol(asyncio.subprocess.SubprocessStreamProtocol):
    """Closes a process's pipes after it exits, even if its children still hold them open."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._close = transport.close

    def process_exited(self) -> None:
        super().process_exited()
        asyncio.get_running_loop().call_later(DRAIN_S, self._close)


def be_nice(pid: int) -> None:
    """Lower a process's CPU priority, and make it the first to be killed for memory."""
    with contextlib.suppress(OSError):  # this is not Linux
        Path(f"/proc/{pid}/oom_score_adj").write_text(f"{OOM_SCORE}")
    with contextlib.suppress(psutil.Error, OSError):
        if sys.platform == "win32":
            psutil.Process(pid).nice(psutil.BELOW_NORMAL_PRIORITY_CLASS)
        else:
            psutil.Process(pid).nice(NICENESS)
