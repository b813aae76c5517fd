"""What only the operating system knows, and each tells in its own way.

What this computer says of itself. None everywhere means: it does not say.
"""

import contextlib
import subprocess
import sys
from collections.abc import Callable, Sequence
from math import inf
from pathlib import Path
from typing import Protocol

from msgspec import Struct

from p2ptrain.net.trust.certificates import wall_clock
from p2ptrain.protocol.types import Seconds


class Gpu(Struct, frozen=True):
    """A GPU that the trainer works on.

    place: as torch calls it, `cuda:0`. busy: share of the last seconds that it worked, for anybody.
    other: the program, besides p2ptrain, that uses it most; empty: none. other_busy: how much of the time.
    """

    place: str
    name: str
    busy: float | None = None
    memory_used: int | None = None
    memory_total: int | None = None
    temperature_c: float | None = None
    power_w: float | None = None
    other: str = ""
    other_busy: float | None = None


class Cpu(Struct, frozen=True):
    """The processor and its memory, for all programs together. own: the share of it that p2ptrain takes."""

    busy: float | None = None
    memory_used: int | None = None
    memory_total: int | None = None
    temperature_c: float | None = None
    own: float | None = None


class Readings(Struct, frozen=True):
    """Everything that the owner's rules look at, besides the clock.

    screen_idle_s: since keyboard or mouse of this computer were used.
    terminal_idle_s: since somebody typed at a terminal, SSH among them; inf: there is none.
    charge: of the battery, 0 to 1. metered: the network is paid for by the byte.
    running: which of the programs that the owner named run now.
    gpus: on which the trainer works; none: it works on the CPU, or has not said yet.
    asleep: why this computer may fall asleep although it should not; empty: it stays awake; None: it may.
    disk_used: by everything of p2ptrain; disk_free: for anybody.
    """

    screen_idle_s: Seconds | None = None
    terminal_idle_s: Seconds | None = None
    on_battery: bool | None = None
    charge: float | None = None
    metered: bool | None = None
    running: tuple[str, ...] | None = ()
    gpus: tuple[Gpu, ...] = ()
    cpu: Cpu = Cpu()
    asleep: str | None = None
    disk_used: int | None = None
    disk_free: int | None = None


ANSWER_S: Seconds = 2.0
"""A tool that takes longer is ended: it takes a few ms where it works."""

REFUSES_S: Seconds = 0.2
"""A tool that cannot do what it is for ends sooner."""

Run = Callable[[Sequence[str]], str]


class System(Protocol):
    """Asked from one thread. None: it does not say; nothing is raised."""

    def screen_idle_s(self) -> Seconds | None:
        """Return how long ago keyboard or mouse of this computer were used."""
        ...

    def terminal_idle_s(self) -> Seconds | None:
        """Return how long ago somebody typed at a terminal; inf: there is none."""
        ...

    def metered(self) -> bool | None:
        """Say whether the network is paid for by the byte."""
        ...

    def stay_awake(self) -> str:
        """Keep the computer from falling asleep, if this is called every second; return why it may yet."""
        ...

    def may_sleep(self) -> None:
        """Let it fall asleep again."""
        ...


def this_system() -> System:
    """Return the one that runs here."""
    if sys.platform == "win32":
        from p2ptrain.daemon.resources.sensors.systems import Windows

        return Windows()
    if sys.platform == "darwin":
        from p2ptrain.daemon.resources.sensors.systems import MacOS

        return MacOS()
    from p2ptrain.daemon.resources.sensors.systems import Linux

    return Linux()


def run(command: Sequence[str]) -> str:
    """Return what a tool of the system prints; empty: it is not here, or failed."""
    try:
        done = subprocess.run(command, capture_output=True, timeout=ANSWER_S, check=False)
    except (OSError, subprocess.TimeoutExpired):
        return ""
    return done.stdout.decode(errors="replace") if done.returncode == 0 else ""


class Holder:
    """A tool that keeps the computer awake until its input ends, which it does with this process."""

    def __init__(self, *command: str) -> None:
        self._command = command
        self._process: subprocess.Popen[bytes] | None = None
        self._fault = ""

    def hold(self) -> str:
        """Start it, or see that it runs; return why it does not."""
        if self._process is None and not self._fault:
            try:
                self._process = subprocess.Popen(
                    self._command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE
                )
                self._process.wait(REFUSES_S)
            except OSError as error:
                self._fault = f"{self._command[0]}: {error.strerror}"
            except subprocess.TimeoutExpired:
                pass
        if self._process is not None and self._process.poll() is not None:
            said = self._process.communicate()[1].decode(errors="replace").strip()
            self._process, self._fault = None, f"{self._command[0]}: {said or 'it ended'}"
        return self._fault

    def release(self) -> None:
        """End it."""
        if self._process is not None:
            self._process.communicate()
        self._process, self._fault = None, ""


def newest_read_s(folder: Path, patterns: Sequence[str]) -> Seconds:
    """Return how long ago any of these terminals was read from: somebody typed; inf: there is none."""
    newest = -inf
    for pattern in patterns:
        for path in folder.glob(pattern):
            with contextlib.suppress(OSError):  # closed meanwhile
                newest = max(newest, path.stat().st_atime)
    return max(0.0, wall_clock().timestamp() - newest)
