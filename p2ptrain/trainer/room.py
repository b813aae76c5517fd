"""Tells a task's `model` where it will be trained, so that frozen weights can take a form that suits."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import NamedTuple

import torch

from p2ptrain.system import machine
from p2ptrain.trainer.gpu_room import has_windows_driver, usable_bytes
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.training.precision import fastest_precision

DTYPES = {"bf16": torch.bfloat16, "fp16": torch.float16}


class Room(NamedTuple):
    """A device, the type in which it multiplies, and the memory that training may use there."""

    device: torch.device
    dtype: torch.dtype
    memory_bytes: int

    @classmethod
    def of(cls, device: torch.device, setup: Setup) -> Room:
        """The memory ignores what other programs hold, so that the same computer always decides alike."""
        precision = fastest_precision(device) if setup.precision == "auto" else setup.precision
        if device.type == "cuda":
            total, limit = torch.cuda.get_device_properties(device).total_memory, setup.gpu_memory
            total = usable_bytes(total, limit, on_windows=has_windows_driver())
        elif device.type == "mps":
            total, limit = torch.mps.recommended_max_memory(), setup.gpu_memory
        else:
            total, limit = machine.memory().total, setup.memory
        return cls(device, DTYPES.get(precision, torch.float32), min(total, limit or total))


_room: ContextVar[Room | None] = ContextVar("room", default=None)


@contextmanager
def room_for(device: torch.device, setup: Setup) -> Iterator[None]:
    token = _room.set(Room.of(device, setup))
    try:
        yield
    finally:
        _room.reset(token)


def current() -> Room:
    """Return the room of the model that is being built; by default this computer's CPU."""
    return _room.get() or Room.of(torch.device("cpu"), Setup(task="", precision="auto"))
