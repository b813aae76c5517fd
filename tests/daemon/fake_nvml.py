"""A stand-in for NVIDIA's management library."""

from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

from p2ptrain.trainer.process.messages import DeviceInfo


class Driver:
    """A fake `pynvml` with one GPU, and a driver before 550. Its methods are defined in lower case.

    The calls and their error codes are those of `pynvml.py` in NVIDIA's package nvidia-ml-py.
    """

    def __getattr__(self, name: str) -> Any:
        return object.__getattribute__(self, name.lower())

    NVML_SUCCESS, NVML_ERROR_NOT_FOUND, NVML_TEMPERATURE_GPU = 0, 6, 0

    class NVMLError(Exception):
        def __init__(self, value: int) -> None:
            self.value = value

    def __init__(self, samples: Sequence[tuple[int, int]] = (), computing: Sequence[int] = (7,)) -> None:
        self.samples, self.computing, self.works, self.since = samples, computing, True, -1
        self.drawing: Sequence[int] = ()

    def nvmlinit(self) -> None:
        if not self.works:
            raise self.NVMLError(9)

    def nvmldevicegethandlebyuuid(self, uuid: str) -> str:
        return uuid

    def nvmldevicegetmemoryinfo(self, _: str) -> Any:
        return SimpleNamespace(used=5 * 10**9, total=12 * 10**9)

    def nvmldevicegetutilizationrates(self, _: str) -> Any:
        return SimpleNamespace(gpu=74)

    def nvmldevicegetpowerusage(self, _: str) -> int:
        raise self.NVMLError(3)

    def nvmldevicegettemperature(self, _: str, sensor: int) -> int:
        return 61

    def nvmldevicegettemperaturev(self, _: str, sensor: int) -> int:
        raise self.NVMLError(13)  # the function is not found

    def nvmldevicegetcomputerunningprocesses(self, _: str) -> list[Any]:
        return [SimpleNamespace(pid=pid) for pid in self.computing]

    def nvmldevicegetgraphicsrunningprocesses(self, _: str) -> list[Any]:
        return [SimpleNamespace(pid=pid) for pid in self.drawing]

    def nvmldevicegetprocessesutilizationinfo(self, _: str, since: int) -> list[Any]:
        raise self.NVMLError(13)  # the function is not found

    def nvmldevicegetprocessutilization(self, _: str, since: int) -> list[Any]:
        self.since = since
        if not self.samples:
            raise self.NVMLError(self.NVML_ERROR_NOT_FOUND)
        return [SimpleNamespace(pid=pid, smUtil=busy, timeStamp=1000 + pid) for pid, busy in self.samples]


class SilentDriver(Driver):
    """Does not say how much each process uses."""

    def nvmldevicegetprocessutilization(self, _: str, since: int) -> list[Any]:
        raise self.NVMLError(3)  # not supported


class BlackwellDriver(SilentDriver):
    """Answers only the newer call. Source: https://github.com/Project-HAMi/HAMi-core/pull/218"""

    nvmldevicegetprocessesutilizationinfo = Driver.nvmldevicegetprocessutilization


OURS = "python", "python -m p2ptrain.trainer.process.worker"

PROGRAMS = {7: OURS, 9: OURS, 8: ("game.exe", "game.exe --full")}

CARD = DeviceInfo("cuda:0", "RTX 3060", "GPU-1")
