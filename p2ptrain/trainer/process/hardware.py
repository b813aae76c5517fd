"""What torch finds on this computer, as values told by `probe`. Free of torch.

What people call devices, and what torch does. Free of torch.
"""

import re
from enum import IntEnum

from msgspec import Struct

CHOICES = "choose auto, cpu, mps, cuda or cuda:<number>"

_KINDS = {"cpu": "cpu", "mps": "mps", "metal": "mps"} | dict.fromkeys(
    ("cuda", "gpu", "nvidia", "rocm"), "cuda"
)


def torch_names(text: str) -> str:
    """Return one name, or several with commas: `GPU 1` is `cuda:1`; a bare `GPU` is the best one, `auto`.

    Raises:
        ValueError: one is no device.
    """
    names = [name.strip().lower() for name in text.split(",")]
    if names in (["auto"], ["gpu"], [""]):
        return "auto"
    if names in (["cuda:all"], ["gpu:all"]):
        return "cuda:all"
    found = []
    for name in names:
        match = re.fullmatch(r"([a-z]+)(?:[: ]*([0-9]{1,3}))?", name)
        if match is None or match[1] not in _KINDS:
            raise ValueError(f"`{text}` is not a device")
        found.append(":".join(filter(None, (_KINDS[match[1]], match[2]))))
    return ",".join(found)


class Stage(IntEnum):
    """How far the look got: some tasks load gigabytes, some drivers hang."""

    BEGUN = 0
    TORCH = 1
    DEVICES = 2
    TASK = 3
    DATA = 4


class Gpu(Struct, frozen=True):
    """One device that torch sees. `trouble`: why it does not compute; empty: it does."""

    name: str
    total_bytes: int = 0
    free_bytes: int = 0
    trouble: str = ""
    capability: tuple[int, int] | None = None


class Equipment(Struct, frozen=True):
    """What was found so far.

    torch: version; empty: it could not be imported.
    cuda, hip: the platform that this torch was built for; empty: without.
    gpus: CUDA, ROCm or Apple's.
    chosen: the device that training takes, in words.
    trouble: why torch does not run, or what it said while it looked for devices, or why the chosen one
        is not there.
    task_version: of the task that is here. task_trouble: why it cannot be loaded.
    examples: in the training data. data_trouble: why it cannot be read.
    """

    stage: Stage = Stage.BEGUN
    torch: str = ""
    cuda: str = ""
    hip: str = ""
    gpus: tuple[Gpu, ...] = ()
    chosen: str = ""
    trouble: str = ""
    task_version: str = ""
    task_trouble: str = ""
    examples: int = 0
    data_trouble: str = ""


class Wanted(Struct, frozen=True):
    """What to look at: the device of the owner's settings, and the swarm's task; none: empty."""

    device: str = "auto"
    task: str = ""
    task_config: dict[str, bool | int | float | str | None] = {}
    data: str = ""
