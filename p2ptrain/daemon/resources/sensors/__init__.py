"""Asks everything that the rules look at, each as often as it is worth.

What `psutil` tells of every system: processor, programs, disk.
"""

import os
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path, PureWindowsPath
from typing import Any, TypeVar

import psutil
from msgspec import Struct

from p2ptrain.daemon.resources.readings import Cpu, Gpu, Readings, System, this_system
from p2ptrain.daemon.resources.sensors.battery import battery
from p2ptrain.daemon.resources.sensors.nvidia import Nvidia
from p2ptrain.protocol.types import Seconds
from p2ptrain.trainer.process.messages import Device

CPU_SENSORS = ("coretemp", "k10temp", "zenpower", "cpu_thermal")
"""Of Intel, AMD and ARM, as Linux calls them; others are of the board, the disk, the network."""


UNREADABLE = (OSError, ValueError, NotImplementedError, psutil.Error)
"""What reading the files of drivers can come to: some are half there."""

ASKED_MAX = 5


def cpu(own: float | None = None) -> Cpu:
    """Return how busy it was since the last call, and the memory."""
    memory = psutil.virtual_memory()
    return Cpu(
        busy=psutil.cpu_percent(None) / 100,
        memory_used=memory.total - memory.available,
        memory_total=memory.total,
        temperature_c=_hottest(),
        own=own,
    )


class OwnLoad:
    """The share of all cores that the daemon and its trainer take."""

    def __init__(self) -> None:
        self._processes: dict[int, psutil.Process] = {}

    def share(self, trainer: int | None) -> float:
        """Return it for the time since the last call."""
        known, self._processes, percent = self._processes, {}, 0.0
        for pid in filter(None, (os.getpid(), trainer)):
            with suppress(psutil.Error):
                self._processes[pid] = known.get(pid) or psutil.Process(pid)
                percent += self._processes[pid].cpu_percent()
        return min(1.0, percent / 100 / (psutil.cpu_count() or 1))


class Programs:
    """Finds programs by their names. Whoever was seen some times is not asked again: there are hundreds."""

    def __init__(self) -> None:
        self._names: dict[int, tuple[int, str]] = {}

    def running(self, names: Iterable[str]) -> tuple[str, ...]:
        """Return those that run now, as `.exe` or not, in small letters or not."""
        wanted = {_plain(name): name for name in names}
        if not wanted:
            return ()
        self._names = {pid: self._look(pid) for pid in psutil.pids()}
        here = {name for _, name in self._names.values()}
        return tuple(name for plain, name in wanted.items() if plain in here)

    def _look(self, pid: int) -> tuple[int, str]:
        """Return how often a process was asked, and its name: what starts a game may become the game."""
        asked, name = self._names.get(pid, (0, ""))
        if asked >= ASKED_MAX:
            return asked, name
        try:
            return asked + 1, _plain(psutil.Process(pid).name())
        except psutil.Error:
            return asked + 1, ""


def used_bytes(folder: Path) -> int:
    """Return the room that all files of a folder take on the disk."""
    total = 0
    for place, _, names in os.walk(folder):
        for name in names:
            try:
                status = (Path(place) / name).lstat()
            except OSError:
                continue  # gone meanwhile
            total += getattr(status, "st_blocks", 0) * 512 or status.st_size
    return total


def free_bytes(folder: Path) -> int | None:
    """Return what is free on the disk of a folder."""
    try:
        return psutil.disk_usage(str(folder)).free
    except OSError:
        return None


def _plain(name: str) -> str:
    return PureWindowsPath(name).name.lower().removesuffix(".exe").removesuffix(".app")  # of either slash


def _hottest() -> float | None:
    try:
        sensors = psutil.sensors_temperatures()
    except (AttributeError, *UNREADABLE):
        return None
    return max((one.current for name in CPU_SENSORS for one in sensors.get(name, ())), default=None)


T = TypeVar("T")


SOON_S: Seconds = 1.0
AWAY_S: Seconds = 60.0
"""Who comes back is noticed at once; who is there is not asked so often."""


DISK_S: Seconds = 5.0
"""Walking through the folder takes a while: otherwise it is done every minute."""


class Wanted(Struct, frozen=True):
    """What is to be looked at. gpus: on which the trainer works; trainer: its process.

    awake: the computer must not fall asleep until this is False. disk: it is too full, and may change.
    """

    programs: tuple[str, ...] = ()
    gpus: tuple[Device, ...] = ()
    trainer: int | None = None
    awake: bool = False
    disk: bool = False


class ThisComputer:
    """Reads this computer, from one thread at a time.

    Args:
        home: whose room on the disk counts.
        system, nvidia: replaced in tests.
    """

    def __init__(self, home: Path, system: System | None = None, nvidia: Nvidia | None = None) -> None:
        self._home = home
        self._system = system or this_system()
        self._nvidia = nvidia or Nvidia()
        self._programs = Programs()
        self._own = OwnLoad()
        self._read: dict[str, tuple[Seconds, Any]] = {}

    def read(self, wanted: Wanted, now: Seconds) -> Readings:
        """Return what is known; `now` is monotonic. Takes some ms."""
        system, home = self._system, self._home

        def every(seconds: Seconds, name: str, ask: Callable[[], T]) -> T:
            if name not in self._read or now - self._read[name][0] >= seconds:
                self._read[name] = now, ask()
            value: T = self._read[name][1]
            return value

        used = self._read.get("screen", (0.0, None))[1]
        soon = SOON_S if used is None or used >= AWAY_S else AWAY_S / 10
        if not wanted.awake:
            system.may_sleep()
        if not wanted.gpus:
            self._nvidia.release()
        on_battery, charge = every(1.0, "battery", battery)
        return Readings(
            screen_idle_s=every(soon, "screen", system.screen_idle_s),
            terminal_idle_s=every(5.0, "terminal", system.terminal_idle_s),
            on_battery=on_battery,
            charge=charge,
            metered=every(10.0, "metered", system.metered),
            running=every(1.0, f"{wanted.programs}", lambda: self._programs.running(wanted.programs)),
            gpus=every(2.0, f"{wanted.gpus}", lambda: self._gpus(wanted.gpus, wanted.trainer, now)),
            cpu=every(2.0, "cpu", lambda: cpu(self._own.share(wanted.trainer))),
            asleep=system.stay_awake() if wanted.awake else None,
            disk_used=every(DISK_S if wanted.disk else 60.0, "used", lambda: used_bytes(home)),
            disk_free=every(10.0, "free", lambda: free_bytes(home)),
        )

    def _gpus(self, places: Iterable[Device], trainer: int | None, now: Seconds) -> tuple[Gpu, ...]:
        return tuple(self._nvidia.read(one, trainer, now) for one in places)
