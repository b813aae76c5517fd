"""Reads NVIDIA GPUs through NVML."""

import contextlib
import re
from collections.abc import Callable
from importlib import import_module
from typing import Any

import psutil

from p2ptrain.daemon.resources.readings import TAKEN_SHARE, GpuReading, Latch
from p2ptrain.protocol.types import Seconds
from p2ptrain.trainer.process.messages import DeviceInfo

RETRY_S: Seconds = 300.0
"""The driver may be loaded later; looking for it costs a few ms."""

COMMAND_MARKER = "p2ptrain"
"""Identifies trainers by their command line, including those of other local daemons."""

DESKTOP = re.compile(
    r"\\windows\\|^process "
    r"|^(dwm|explorer|chrome|msedge\w*|firefox|code|discord|steamwebhelper|windowsterminal)\.exe"
    r"|^(xorg|xwayland|gnome-shell|kwin_\w+|plasmashell|cinnamon|cosmic-comp|hyprland|sway"
    r"|chrome|chromium|firefox[\w-]*|code|discord|steamwebhelper) ",
    re.I,
)
"""The driver lists every program with a window; these, of Windows and of Linux, are not games."""

QUIET_S: Seconds = 60.0
"""A program that leaves the GPU mostly idle for this long is not a game (guess)."""


class Nvidia:
    """Queries the NVIDIA driver. Without one, all values are None.

    Args:
        library: `pynvml` or a substitute.
        describe: returns a process's name and command line, or None if the pid does not exist.
    """

    def __init__(
        self, library: Any = None, describe: Callable[[int], tuple[str, str] | None] | None = None
    ) -> None:
        self._library = library
        self._describe = describe or _describe
        self._is_ready = False
        self._tried_at = float("-inf")
        self._seen: dict[str, int] = {}
        self._pids_match = False
        self._harmless: set[str] = set()
        self._quiet: dict[str, Latch] = {}

    def read(self, gpu: DeviceInfo, trainer: int | None, now: Seconds) -> GpuReading:
        """Read one GPU. `trainer` is the trainer's pid, and `now` is monotonic."""
        if not gpu.uuid or not self._initialise(now):
            return GpuReading(gpu.place, gpu.name)
        nvml = self._library
        try:
            device = nvml.nvmlDeviceGetHandleByUUID(gpu.uuid)
        except nvml.NVMLError:
            return GpuReading(gpu.place, gpu.name)
        memory = _query(nvml, lambda: nvml.nvmlDeviceGetMemoryInfo(device))
        busy = _query(nvml, lambda: nvml.nvmlDeviceGetUtilizationRates(device).gpu)
        power = _query(nvml, lambda: nvml.nvmlDeviceGetPowerUsage(device))
        other, other_busy = self._busiest_other(device, gpu.uuid, trainer, busy, now)
        return GpuReading(
            place=gpu.place,
            name=gpu.name,
            busy=None if busy is None else busy / 100,
            memory_used=None if memory is None else int(memory.used),
            memory_total=None if memory is None else int(memory.total),
            temperature_c=_temperature(nvml, device),
            power_w=None if power is None else power / 1000,
            other=other,
            other_busy=other_busy,
        )

    def release(self) -> None:
        """Let the driver put the GPU to sleep, until it is read again."""
        if self._is_ready:
            self._is_ready, self._tried_at = False, float("-inf")
            _query(self._library, self._library.nvmlShutdown)

    def _initialise(self, now: Seconds) -> bool:
        """Load the library when it is needed, and again later if the driver does not answer."""
        if not self._is_ready and now - self._tried_at >= RETRY_S:
            self._tried_at = now
            with contextlib.suppress(ImportError):
                self._library = self._library or import_module("pynvml")
                with contextlib.suppress(self._library.NVMLError):
                    self._library.nvmlInit()
                    self._is_ready = True
        return self._is_ready

    def _busiest_other(
        self, device: Any, uuid: str, trainer: int | None, busy: int | None, now: Seconds
    ) -> tuple[str, float | None]:
        """Return the name and utilisation of the busiest other program on the GPU.

        In a container the driver reports host pids, so pids are trusted only once a trainer has appeared
        among them.
        """
        nvml = self._library
        try:
            computing = {one.pid for one in nvml.nvmlDeviceGetComputeRunningProcesses(device)}
        except nvml.NVMLError:
            return "", None
        commands = (one[1] for one in map(self._describe, computing) if one)
        self._pids_match = (
            self._pids_match or trainer in computing or any(COMMAND_MARKER in one for one in commands)
        )
        if not self._pids_match:
            return "", None
        samples = _samples(nvml, device, self._seen.get(uuid, 0))
        if samples is None:
            drawing = _query(nvml, lambda: nvml.nvmlDeviceGetGraphicsRunningProcesses(device)) or ()
            pids = computing | {one.pid for one in drawing}
            return ("", None) if busy is None else self._suspect(uuid, pids, busy / 100, now)
        self._seen[uuid] = max([self._seen.get(uuid, 0), *(one.timeStamp for one in samples)])
        highest, name = 0, ""
        for one in samples:
            if one.smUtil <= highest:
                continue
            described = self._describe(one.pid)
            if described is not None and COMMAND_MARKER not in described[1]:
                highest, name = one.smUtil, described[0]
        return name, highest / 100

    def _suspect(self, uuid: str, pids: set[int], busy: float, now: Seconds) -> tuple[str, float]:
        """Attribute all load to an unknown program, where the driver does not divide it, as on Windows.

        Training then pauses. If the GPU goes idle, that program is not suspected again.
        """
        described = filter(None, map(self._describe, sorted(pids)))
        names = [
            name
            for name, line in described
            if COMMAND_MARKER not in line and not DESKTOP.search(f"{name} {line}")
        ]
        is_quiet = busy < TAKEN_SHARE
        if self._quiet.setdefault(uuid, Latch(QUIET_S, 0.0)).update(is_quiet, now) and is_quiet:
            self._harmless.update(names)
        return next(((name, busy) for name in names if name not in self._harmless), ("", 0.0))


def _samples(nvml: Any, device: Any, since: int) -> list[Any] | None:
    """Return each process's utilisation after `since` (µs), or None if the driver does not know it.

    Some Blackwell cards answer only the second call, which drivers before 550 lack.
    """
    for call in (nvml.nvmlDeviceGetProcessUtilization, nvml.nvmlDeviceGetProcessesUtilizationInfo):
        try:
            return list(call(device, since))
        except nvml.NVMLError as error:
            if error.value in (nvml.NVML_SUCCESS, nvml.NVML_ERROR_NOT_FOUND):  # an empty result
                return []
    return None


def _temperature(nvml: Any, device: Any) -> float | None:
    """Older drivers lack the first call, and CUDA 14 removes the second (`pynvml.py`)."""
    for name in ("nvmlDeviceGetTemperatureV", "nvmlDeviceGetTemperature"):
        with contextlib.suppress(nvml.NVMLError, AttributeError):
            return float(getattr(nvml, name)(device, nvml.NVML_TEMPERATURE_GPU))
    return None


def _query(nvml: Any, call: Callable[[], Any]) -> Any:
    """Return the result of an NVML call, or None if this GPU does not support it."""
    with contextlib.suppress(nvml.NVMLError):
        return call()
    return None


def _describe(pid: int) -> tuple[str, str] | None:
    try:
        process = psutil.Process(pid)
        with process.oneshot():
            return process.name(), " ".join(process.cmdline())
    except psutil.NoSuchProcess:
        return None
    except psutil.Error:
        return f"process {pid}", ""
