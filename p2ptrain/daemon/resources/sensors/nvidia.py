"""NVIDIA's GPUs, by its driver's library."""

import contextlib
import re
from collections.abc import Callable
from typing import Any

import psutil

from p2ptrain.daemon.resources.readings import Gpu
from p2ptrain.daemon.resources.state import TAKEN_SHARE, Latch
from p2ptrain.protocol.types import Seconds
from p2ptrain.trainer.process.messages import Device

RETRY_S: Seconds = 300.0
"""The driver may be loaded later; looking for it costs a few ms."""

OURS = "p2ptrain"
"""Part of the command line of trainers, also of other daemons on this computer."""


DESKTOP = re.compile(
    r"\\windows\\|^process "
    r"|^(dwm|explorer|chrome|msedge\w*|firefox|code|discord|steamwebhelper|windowsterminal)\.exe",
    re.I,
)
"""Windows lists every program with a window; these are no games."""

QUIET_S: Seconds = 60.0
"""A program that is there while the GPU has little to do for so long is no game (guess)."""


class Nvidia:
    """Asks the driver. Without one, nothing is known.

    Args:
        library: `pynvml`, or what answers like it.
        describe: gives the name and the command line of a process; None: there is none of that number here.
    """

    def __init__(
        self, library: Any = None, describe: Callable[[int], tuple[str, str] | None] | None = None
    ) -> None:
        self._library = library
        self._describe = describe or _describe
        self._works: bool | None = None
        self._asked_at = float("-inf")
        self._seen: dict[str, int] = {}
        self._is_ours = False

        self._harmless: set[str] = set()
        self._quiet: dict[str, Latch] = {}

    def read(self, gpu: Device, trainer: int | None, now: Seconds) -> Gpu:
        """Return what is known of one GPU; `trainer`: its process; `now`: monotonic."""
        if not gpu.uuid or not self._begin(now):
            return Gpu(gpu.place, gpu.name)
        nvml = self._library
        try:
            device = nvml.nvmlDeviceGetHandleByUUID(gpu.uuid)
        except nvml.NVMLError:
            return Gpu(gpu.place, gpu.name)
        memory = _ask(nvml, lambda: nvml.nvmlDeviceGetMemoryInfo(device))
        busy = _ask(nvml, lambda: nvml.nvmlDeviceGetUtilizationRates(device).gpu)
        power = _ask(nvml, lambda: nvml.nvmlDeviceGetPowerUsage(device))
        other, other_busy = self._others(device, gpu.uuid, trainer, busy, now)
        return Gpu(
            place=gpu.place,
            name=gpu.name,
            busy=None if busy is None else busy / 100,
            memory_used=None if memory is None else int(memory.used),
            memory_total=None if memory is None else int(memory.total),
            temperature_c=_ask(
                nvml, lambda: float(nvml.nvmlDeviceGetTemperature(device, nvml.NVML_TEMPERATURE_GPU))
            ),
            power_w=None if power is None else power / 1000,
            other=other,
            other_busy=other_busy,
        )

    def release(self) -> None:
        """Let the driver put the GPU to sleep, until it is read again."""
        if self._works:
            self._works, self._asked_at = None, float("-inf")
            _ask(self._library, self._library.nvmlShutdown)

    def _begin(self, now: Seconds) -> bool:
        """Load the library when it is needed, and again later if the driver does not answer."""
        if not self._works and now - self._asked_at >= RETRY_S:
            self._asked_at = now
            try:
                if self._library is None:
                    import pynvml  # type: ignore[import-untyped]

                    self._library = pynvml
                self._library.nvmlInit()
                self._works = True
            except ImportError:
                self._works = False
            except self._library.NVMLError:
                self._works = False
        return bool(self._works)

    def _others(
        self, device: Any, uuid: str, trainer: int | None, busy: int | None, now: Seconds
    ) -> tuple[str, float | None]:
        """Return the program of others that uses the GPU most, and how much of the time.

        In a container the driver tells the host's numbers of processes: until the trainer was among them,
        nobody knows whose they are.
        """
        nvml = self._library
        try:
            computing = {one.pid for one in nvml.nvmlDeviceGetComputeRunningProcesses(device)}
        except nvml.NVMLError:
            return "", None
        commands = (one[1] for one in map(self._describe, computing) if one)
        self._is_ours = self._is_ours or trainer in computing or any(OURS in one for one in commands)
        if not self._is_ours:
            return "", None
        samples = _ask(nvml, lambda: _samples(nvml, device, self._seen.get(uuid, 0)))
        if samples is None:
            return ("", None) if busy is None else self._suspect(uuid, computing, busy / 100, now)
        self._seen[uuid] = max([self._seen.get(uuid, 0), *(one.timeStamp for one in samples)])
        most, name = 0, ""
        for one in samples:
            if one.smUtil <= most:
                continue
            described = self._describe(one.pid)
            if described is not None and OURS not in described[1]:
                most, name = one.smUtil, described[0]
        return name, most / 100

    def _suspect(self, uuid: str, pids: set[int], busy: float, now: Seconds) -> tuple[str, float]:
        """On Windows the driver says who is there, but not who works: a newcomer is charged with all of it.

        Training pauses then. If the GPU falls quiet, that program is not suspected again.
        """
        described = filter(None, map(self._describe, sorted(pids)))
        names = [
            name for name, line in described if OURS not in line and not DESKTOP.search(f"{name} {line}")
        ]
        if (
            self._quiet.setdefault(uuid, Latch(QUIET_S, 0.0)).see(busy < TAKEN_SHARE, now)
            and busy < TAKEN_SHARE
        ):
            self._harmless.update(names)
        return next(((name, busy) for name in names if name not in self._harmless), ("", 0.0))


def _samples(nvml: Any, device: Any, since: int) -> list[Any]:
    """Return who used the GPU since that time, in µs; the driver calls it an error if nobody did."""
    try:
        return list(nvml.nvmlDeviceGetProcessUtilization(device, since))
    except nvml.NVMLError as error:
        if error.value in (nvml.NVML_SUCCESS, nvml.NVML_ERROR_NOT_FOUND):
            return []
        raise


def _ask(nvml: Any, question: Callable[[], Any]) -> Any:
    """Return an answer; None: this GPU does not say that."""
    with contextlib.suppress(nvml.NVMLError):
        return question()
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
