"""Reads all sensors, each at its own interval. CPU, process and disk readings come from psutil.

The battery sensor ignores the batteries of mice, gamepads and pens.
"""

import os
import sys
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path, PureWindowsPath
from typing import Any

import psutil
from msgspec import Struct

from p2ptrain.daemon.resources.readings import CpuReading, Readings
from p2ptrain.daemon.resources.sensors.nvidia import Nvidia
from p2ptrain.daemon.resources.sensors.systems import OperatingSystem, this_system
from p2ptrain.protocol.types import Seconds
from p2ptrain.system import machine
from p2ptrain.trainer.process.messages import DeviceInfo

SUPPLIES = Path("/sys/class/power_supply")

PERIPHERALS = ("hid", "wacom", "ps-controller", "sony_controller", "nintendo", "gip", "xpad")
"""Name prefixes of peripherals, since not every driver sets `scope`."""

CPU_SENSORS = ("coretemp", "k10temp", "zenpower", "cpu_thermal")
"""Linux's names for Intel, AMD and ARM CPU sensors. Others measure the board, disk or network card."""

UNREADABLE = (AttributeError, OSError, ValueError, NotImplementedError, psutil.Error)
"""Errors from a system without such a sensor, or from the files of incomplete drivers."""

NAME_LOOKUPS_MAX = 5


SOON_S: Seconds = 1.0
AWAY_S: Seconds = 60.0
"""Poll often while the user is away, to notice their return at once, and less often otherwise."""

DISK_S: Seconds = 5.0
"""How often the home's size is measured while space is short. It is slow, so otherwise once a minute."""


def read_battery() -> tuple[bool | None, float | None]:
    """Return whether the computer is on battery, and its charge from 0 to 1. None means unknown."""
    return of_linux(SUPPLIES) if sys.platform == "linux" else of_psutil()


def of_psutil() -> tuple[bool | None, float | None]:
    """Read the battery on macOS or Windows. On Linux, psutil would accept any supply named `battery`."""
    try:
        state = psutil.sensors_battery()
    except UNREADABLE:
        return None, None
    if state is None:
        return False, None
    on_battery = None if state.power_plugged is None else not state.power_plugged
    return on_battery, state.percent / 100 if state.percent <= 100 else None  # Windows: 255 is unknown


def of_linux(supplies: Path) -> tuple[bool | None, float | None]:
    """Read the kernel's power supply class."""
    own = [
        one
        for one in sorted(supplies.glob("*"))
        if not one.name.lower().startswith(PERIPHERALS) and _read(one / "scope") != "device"
    ]
    bays = [one for one in own if _read(one / "type") == "battery" or one.name.startswith("BAT")]
    batteries = [one for one in bays if _read(one / "present") != "0"]
    if not batteries:
        return False, None
    percents = [int(text) for one in batteries if (text := _read(one / "capacity")).isdecimal()]
    charge = min(1.0, sum(percents) / len(percents) / 100) if percents else None
    plugs = {_read(one / "online") for one in own if one not in bays} - {""}
    states = {_read(one / "status") for one in batteries}
    if plugs - {"0"} or "charging" in states:
        return False, charge
    if "discharging" in states or plugs:
        return True, charge
    return (False if states & {"full", "not charging"} else None), charge


def _read(file: Path) -> str:
    try:
        return file.read_text("ascii", "replace").strip().lower()
    except OSError:
        return ""


def cpu(own: float | None = None) -> CpuReading:
    """Read the CPU. Utilisation covers the time since the last call."""
    memory = machine.memory()
    return CpuReading(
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
        """Return the share since the last call."""
        known, self._processes, percent = self._processes, {}, 0.0
        for pid in filter(None, (os.getpid(), trainer)):
            with suppress(psutil.Error):
                self._processes[pid] = known.get(pid) or psutil.Process(pid)
                percent += self._processes[pid].cpu_percent()
        return min(1.0, percent / 100 / machine.cores())


class Programs:
    """Finds running programs by name. Names are cached, because there are hundreds of processes."""

    def __init__(self) -> None:
        self._names: dict[int, tuple[int, str]] = {}

    def running(self, names: Iterable[str]) -> tuple[str, ...]:
        """Return the names that are running, ignoring case and `.exe`."""
        wanted = {_normalise(name): name for name in names}
        if not wanted:
            return ()
        self._names = {pid: self._look_up(pid) for pid in psutil.pids()}
        present = {name for _, name in self._names.values()}
        return tuple(name for plain, name in wanted.items() if plain in present)

    def _look_up(self, pid: int) -> tuple[int, str]:
        """Return a process's lookup count and name. A launcher may turn into the game, so look repeatedly."""
        lookups, name = self._names.get(pid, (0, ""))
        if lookups >= NAME_LOOKUPS_MAX:
            return lookups, name
        try:
            return lookups + 1, _normalise(psutil.Process(pid).name())
        except psutil.Error, OSError:
            return lookups + 1, ""


def used_bytes(folder: Path) -> int:
    """Return the disk space allocated to a folder's files."""
    total = 0
    for directory, _, names in os.walk(folder):
        for name in names:
            try:
                status = (Path(directory) / name).lstat()
            except OSError:
                continue  # deleted in the meantime
            total += getattr(status, "st_blocks", 0) * 512 or status.st_size
    return total


def free_bytes(folder: Path) -> int | None:
    try:
        return psutil.disk_usage(str(folder)).free
    except OSError:
        return None


def _normalise(name: str) -> str:
    file = PureWindowsPath(name).name  # accepts both kinds of slash
    return file.lower().removesuffix(".exe").removesuffix(".app")


def _hottest() -> float | None:
    try:
        sensors = psutil.sensors_temperatures()
    except UNREADABLE:
        return None
    return max((one.current for name in CPU_SENSORS for one in sensors.get(name, ())), default=None)


class SensorQuery(Struct, frozen=True):
    """What the sensors should read.

    Attributes:
        trainer: the trainer's pid.
        awake: whether to inhibit sleep.
        disk: whether space is short, so that disk usage should be read more often.
    """

    programs: tuple[str, ...] = ()
    gpus: tuple[DeviceInfo, ...] = ()
    trainer: int | None = None
    awake: bool = False
    disk: bool = False


class SystemSensors:
    """Reads this computer's sensors and the disk usage of `home`. Not thread-safe."""

    def __init__(
        self, home: Path, system: OperatingSystem | None = None, nvidia: Nvidia | None = None
    ) -> None:
        self._home = home
        self._system = system or this_system()
        self._nvidia = nvidia or Nvidia()
        self._programs = Programs()
        self._own = OwnLoad()
        self._cache: dict[str, tuple[Seconds, Any]] = {}

    def read(self, wanted: SensorQuery, now: Seconds) -> Readings:
        """Return the readings at the monotonic time `now`. This takes a few milliseconds."""
        system, home = self._system, self._home

        def every[T](seconds: Seconds, name: str, read: Callable[[], T]) -> T:
            if name not in self._cache or now - self._cache[name][0] >= seconds:
                self._cache[name] = now, read()
            value: T = self._cache[name][1]
            return value

        used = self._cache.get("screen", (0.0, None))[1]
        screen_s = SOON_S if used is None or used >= AWAY_S else AWAY_S / 10
        if not wanted.awake:
            system.may_sleep()
        if not wanted.gpus:
            self._nvidia.release()
        gpus = (self._nvidia.read(one, wanted.trainer, now) for one in wanted.gpus)
        on_battery, charge = every(1.0, "battery", read_battery)
        return Readings(
            screen_idle_s=every(screen_s, "screen", system.screen_idle_s),
            terminal_idle_s=every(5.0, "terminal", system.terminal_idle_s),
            on_battery=on_battery,
            charge=charge,
            metered=every(10.0, "metered", system.metered),
            running=every(1.0, f"{wanted.programs}", lambda: self._programs.running(wanted.programs)),
            gpus=every(2.0, f"{wanted.gpus}", lambda: tuple(gpus)),
            cpu=every(2.0, "cpu", lambda: cpu(self._own.share(wanted.trainer))),
            asleep=system.stay_awake() if wanted.awake else None,
            disk_used=every(DISK_S if wanted.disk else 60.0, "used", lambda: used_bytes(home)),
            disk_free=every(10.0, "free", lambda: free_bytes(home)),
        )
