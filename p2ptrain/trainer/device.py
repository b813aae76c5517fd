"""How many CPU threads a net trains best on: small nets lose most of their speed on more than one.

On two cores that other programs used too, a step of a small MLP took 68 times longer on two threads
than on one (measured, November 2026).

Where the net lives: the best device that is here, or the one that was asked for.

Torch's compiler, which is loaded only by who compiles a net.

Torch's optimisers ask the compiler to stay out of them, and load it to ask. In torch 2.13 that takes 1.7 s of
CPU time and 70 MB in each process (measured 2026-12-18).
"""

import sys
import time
from collections.abc import Callable, Iterable
from functools import wraps
from math import inf
from typing import Any

import torch
from torch.optim import Optimizer

from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.limits import GIB
from p2ptrain.trainer.process.hardware import CHOICES, torch_names
from p2ptrain.trainer.process.messages import Device
from p2ptrain.trainer.training.micro_batches import is_exhausted

NAME = "torch._dynamo"
ASKING = ("add_param_group", "load_state_dict", "state_dict", "zero_grad")
"""What every optimiser does by a method that asks."""


def spare(kinds: Iterable[type[Optimizer]]) -> None:
    """Have optimisers of these kinds work without asking, unless there is one, or the compiler is loaded."""
    if NAME in sys.modules:
        return
    for name in ASKING:
        setattr(Optimizer, name, _asked(getattr(Optimizer, name)))
    for kind in kinds:
        if not hasattr(kind.step, "hooked"):  # torch's mark: there is one
            kind.step = _without_gradients(_asked(kind.step))  # type: ignore[method-assign]


def _asked(method: Callable[..., Any]) -> Callable[..., Any]:
    """Return what a method does after asking."""
    return getattr(method, "__wrapped__", method)


def _without_gradients(step: Callable[..., Any]) -> Callable[..., Any]:
    """Return a step that no gradient flows through, unless its optimiser was told so: as torch takes it."""

    @wraps(step)
    def taken(self: Optimizer, *arguments: Any, **named: Any) -> Any:
        with torch.set_grad_enabled(self.defaults["differentiable"]):
            return step(self, *arguments, **named)

    return taken


TROUBLE_CHARS_MAX = 300
"""Drivers write pages; the beginning says what it is."""

DOCTOR = "`p2ptrain doctor` says what to do"


def trouble(device: torch.device) -> str:
    """Compute something; return why that fails. `is_available()` is true of cards that torch cannot use."""
    try:
        two = torch.ones(2, 2, device=device) @ torch.ones(2, 2, device=device)
        return "" if float(two.sum()) == 8 else "it computes wrongly"
    except (RuntimeError, AssertionError) as error:
        if is_exhausted(error):
            return ""  # a game has it now
        return (str(error).strip().partition("\n")[0] or type(error).__name__)[:TROUBLE_CHARS_MAX]


def gpus() -> list[torch.device]:
    """Return all that torch sees, working or not."""
    count = torch.cuda.device_count() if torch.cuda.is_available() else 0
    apple = [torch.device("mps", 0)] if torch.backends.mps.is_available() else []
    return [*(torch.device("cuda", index) for index in range(count)), *apple]


def unused_gpu(name: str, chosen: torch.device) -> str:
    """Say why `auto` took the CPU although there is a GPU; mostly empty."""
    if chosen.type != "cpu" or _torch_names(name) != "auto" or not (found := gpus()):
        return ""
    return f"training on the CPU, because the GPU does not compute ({trouble(found[0])}); {DOCTOR}"


def _torch_names(text: str) -> str:
    try:
        return torch_names(text)
    except ValueError as error:
        raise ConfigError(str(error), CHOICES) from None


def choose(name: str = "auto") -> torch.device:
    """Return a device that works: CUDA (also ROCm), else Apple's MPS, else the CPU.

    Args:
        name: `auto`, `cpu`, `mps`, `cuda` or `cuda:<number>`.

    Raises:
        ConfigError: there is no such device here.
    """
    name = _torch_names(name)
    if name == "cpu":
        return torch.device("cpu")  # and no driver is woken
    if name == "auto":
        return next((one for one in gpus() if not trouble(one)), torch.device("cpu"))
    kind, _, number = name.partition(":")
    counts = {"cpu": 1, "mps": int(torch.backends.mps.is_available()), "cuda": torch.cuda.device_count()}
    if kind not in counts or not (number or "0").isdecimal():
        raise ConfigError(f"`{name}` is not a device", CHOICES)
    if int(number or 0) >= counts[kind]:
        here = ", ".join(kind for kind, count in counts.items() if count)
        raise ConfigError(f"the device `{name}` is not here; here is: {here}", "choose `auto`")
    device = torch.device(kind) if kind == "cpu" else torch.device(kind, int(number or 0))  # as tensors do
    if why := trouble(device):
        raise ConfigError(f"the device `{name}` does not compute: {why}", f"choose `auto`; {DOCTOR}")
    return device


def choose_all(names: str = "auto") -> list[torch.device]:
    """Return the devices that train together, the first one with the engine.

    Args:
        names: as for `choose`, or several with commas between them, or `cuda:all`.

    Raises:
        ConfigError: one is not here, or is named twice (`cpu,cpu` is for tests).
    """
    names = _torch_names(names)
    if names == "cuda:all":
        names = ",".join(f"cuda:{number}" for number in range(max(1, torch.cuda.device_count())))
    devices = [choose(name.strip()) for name in names.split(",")]
    cards = [device for device in devices if device.type != "cpu"]
    if (
        len(set(cards)) < len(cards)
        or 0 < len(cards) < len(devices)
        or len({one.type for one in devices}) > 1
    ):
        raise ConfigError(f"`{names}` cannot train together", "name GPUs of one kind, each once")
    return devices


def identify(device: torch.device) -> Device:
    """Return what the owner's rules are told of a device."""
    if device.type != "cuda":
        return Device(str(device), describe(device))
    properties = torch.cuda.get_device_properties(device)
    uuid = getattr(properties, "uuid", "")
    return Device(str(device), properties.name, f"GPU-{uuid}" if uuid else "")


def describe(device: torch.device) -> str:
    """Return a line for people."""
    if device.type == "cuda":
        properties = torch.cuda.get_device_properties(device)
        return f"{properties.name}, {properties.total_memory / GIB:.0f} GiB"
    if device.type == "mps":
        return "Apple GPU"
    threads = torch.get_num_threads()
    return f"CPU, {threads} thread{'s' if threads > 1 else ''}"


TRIAL_S = 0.1
"""For each count, and at least two steps. Guess."""

GAIN = 0.9
"""More threads must take less than this share of the time: the owner uses the PC too. Guess."""


def set_fastest(step: Callable[[], object], most: int) -> None:
    """Try 1, 2, 4, ... threads up to `most` on a step of training, and leave torch at the best count."""
    best, best_s = 1, inf
    count = 1
    while count <= most:
        torch.set_num_threads(count)
        seconds = seconds_of(step)
        if seconds > GAIN * best_s:
            break
        best, best_s = count, seconds
        count *= 2
    torch.set_num_threads(best)


def seconds_of(step: Callable[[], object]) -> float:
    """Return the shortest time of a step: others only ever make it longer."""
    seconds_of_one(step)
    shortest = inf
    end = time.perf_counter() + TRIAL_S
    while shortest == inf or time.perf_counter() < end:
        shortest = min(shortest, seconds_of_one(step))
    return shortest


def seconds_of_one(step: Callable[[], object]) -> float:
    """Return the time of one step, to the end of what a GPU does for it."""
    began = time.perf_counter()
    step()
    # Waiting for a GPU that is not in use would open a context there, which takes its memory.
    if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
        torch.cuda.synchronize()
    return time.perf_counter() - began
