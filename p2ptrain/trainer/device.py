"""Chooses the device and the number of CPU threads."""

import time
from collections.abc import Callable
from math import inf

import torch

from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.limits import GIB
from p2ptrain.trainer.process.hardware import CHOICES, torch_names
from p2ptrain.trainer.process.messages import DeviceInfo
from p2ptrain.trainer.training.micro_batches import is_out_of_memory

ERROR_CHARS_MAX = 300
"""Driver errors can run to pages; the start is enough."""

DOCTOR = "run `p2ptrain doctor` for help"

TRIAL_S = 0.1
"""Time per trial, which takes at least two steps (guess)."""

GAIN = 0.9
"""More threads must cut the step time to this share, since the user needs the CPU too (guess)."""


def device_error(device: torch.device) -> str:
    """Try a computation and return its error, if any. `is_available()` is true of unusable GPUs too."""
    try:
        two = torch.ones(2, 2, device=device) @ torch.ones(2, 2, device=device)
        return "" if float(two.sum()) == 8 else "it gives wrong results"
    except (RuntimeError, AssertionError) as error:
        if is_out_of_memory(error):
            return ""  # another program is using it for now
        return (str(error).strip().partition("\n")[0] or type(error).__name__)[:ERROR_CHARS_MAX]


def gpus() -> list[torch.device]:
    """Return all GPUs that torch sees, working or not."""
    count = torch.cuda.device_count() if torch.cuda.is_available() else 0
    apple = [torch.device("mps", 0)] if torch.backends.mps.is_available() else []
    return [*(torch.device("cuda", index) for index in range(count)), *apple]


def unused_gpu(name: str, chosen: torch.device) -> str:
    """Return a warning if `auto` chose the CPU although there is a GPU."""
    if chosen.type != "cpu" or _torch_names(name) != "auto" or not (found := gpus()):
        return ""
    return f"training on the CPU, because the GPU does not work ({device_error(found[0])}); {DOCTOR}"


def _torch_names(text: str) -> str:
    try:
        return torch_names(text)
    except ValueError as error:
        raise ConfigError(str(error), CHOICES) from None


def choose(name: str = "auto") -> torch.device:
    """Return a working device. Raises ConfigError if the named one is unavailable.

    `name` is `cpu`, `mps`, `cuda`, `cuda:<number>` or `auto`, which tries CUDA or ROCm, MPS, then the CPU.
    """
    name = _torch_names(name)
    if name == "cpu":
        return torch.device("cpu")  # without initialising a GPU driver
    if name == "auto":
        return next((one for one in gpus() if not device_error(one)), torch.device("cpu"))
    kind, _, number = name.partition(":")
    counts = {"cpu": 1, "mps": int(torch.backends.mps.is_available()), "cuda": torch.cuda.device_count()}
    if kind not in counts or not (number or "0").isdecimal():
        raise ConfigError(f"`{name}` is not a device", CHOICES)
    if int(number or 0) >= counts[kind]:
        here = ", ".join(kind for kind, count in counts.items() if count)
        raise ConfigError(f"the device `{name}` is not available; this computer has: {here}", "choose `auto`")
    # Tensors on a GPU report an index, so the device needs one to compare equal.
    device = torch.device(kind) if kind == "cpu" else torch.device(kind, int(number or 0))
    if problem := device_error(device):
        raise ConfigError(f"the device `{name}` does not work: {problem}", f"choose `auto`; {DOCTOR}")
    return device


def choose_all(names: str = "auto") -> list[torch.device]:
    """Return the devices for a comma-separated list or `cuda:all`. The engine runs on the first.

    Raises:
        ConfigError: one is unavailable or is named twice (`cpu,cpu` is allowed for tests).
    """
    names = _torch_names(names)
    if names == "cuda:all":
        names = ",".join(f"cuda:{number}" for number in range(max(1, torch.cuda.device_count())))
    devices = [choose(name.strip()) for name in names.split(",")]
    accelerators = [device for device in devices if device.type != "cpu"]
    if len(set(accelerators)) < len(accelerators) or len({one.type for one in devices}) > 1:
        raise ConfigError(f"`{names}` cannot train together", "name GPUs of one kind, each once")
    return devices


def identify(device: torch.device) -> DeviceInfo:
    """Describe a device for the resource policy."""
    if device.type != "cuda":
        return DeviceInfo(str(device), describe(device))
    properties = torch.cuda.get_device_properties(device)
    uuid = getattr(properties, "uuid", "")
    return DeviceInfo(str(device), properties.name, f"GPU-{uuid}" if uuid else "")


def describe(device: torch.device) -> str:
    """Describe a device for the user."""
    if device.type == "cuda":
        properties = torch.cuda.get_device_properties(device)
        return f"{properties.name}, {properties.total_memory / GIB:.0f} GiB"
    if device.type == "mps":
        return "Apple GPU"
    threads = torch.get_num_threads()
    return f"CPU, {threads} thread{'s' if threads > 1 else ''}"


def set_fastest_threads(step: Callable[[], object], threads_max: int) -> None:
    """Time a step on 1, 2, 4, ... threads up to `threads_max`, and keep the best count.

    Small models can be much slower on several threads: a small MLP took 68 times longer on two threads than
    on one when both cores were busy (measured).
    """
    best, best_s = 1, inf
    count = 1
    while count <= threads_max:
        torch.set_num_threads(count)
        seconds = best_step_time(step)
        if seconds > GAIN * best_s:
            break
        best, best_s = count, seconds
        count *= 2
    torch.set_num_threads(best)


def best_step_time(step: Callable[[], object]) -> float:
    """Return the shortest step time, since other programs can only slow a step down."""
    time_step(step)
    shortest = inf
    end = time.perf_counter() + TRIAL_S
    while shortest == inf or time.perf_counter() < end:
        shortest = min(shortest, time_step(step))
    return shortest


def time_step(step: Callable[[], object]) -> float:
    """Time one step, including its GPU work."""
    started = time.perf_counter()
    step()
    # Synchronising an unused GPU would create a context that takes up its memory.
    if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
        torch.cuda.synchronize()
    return time.perf_counter() - started
