"""Device names, and the request and result types of `probe.py`. Does not import torch."""

import re
from enum import IntEnum

from msgspec import Struct

CHOICES = "choose auto, cpu, mps, cuda or cuda:<number>"

_KINDS = {"cpu": "cpu", "mps": "mps", "metal": "mps"} | dict.fromkeys(
    ("cuda", "gpu", "nvidia", "rocm"), "cuda"
)


def torch_names(text: str) -> str:
    """Normalise comma-separated device names: `GPU 1` is `cuda:1`, `GPU` is `auto`. Raises ValueError."""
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


class ProbeStep(IntEnum):
    """How far the probe got. Some tasks load gigabytes and some drivers hang."""

    BEGUN = 0
    TORCH = 1
    DEVICES = 2
    TASK = 3
    DATA = 4


class GpuInfo(Struct, frozen=True):
    """A GPU that torch sees. `trouble` is its error message, or empty if it works."""

    name: str
    total_bytes: int = 0
    free_bytes: int = 0
    trouble: str = ""
    capability: tuple[int, int] | None = None


class ProbeResult(Struct, frozen=True):
    """What the probe has found so far.

    torch: its version; empty if it could not be imported.
    cuda, hip: the platform versions that torch was built for, if any.
    chosen: a description of the training device.
    trouble: an error or warning from importing torch, listing devices or choosing one.
    task_error, data_error: why the task or its data cannot be loaded.
    examples: the size of the training data.
    """

    stage: ProbeStep = ProbeStep.BEGUN
    torch: str = ""
    cuda: str = ""
    hip: str = ""
    gpus: tuple[GpuInfo, ...] = ()
    chosen: str = ""
    trouble: str = ""
    task_version: str = ""
    task_error: str = ""
    examples: int = 0
    data_error: str = ""


class ProbeRequest(Struct, frozen=True):
    """The device and the task, if any, to probe. The other fields are those of `Setup`."""

    device: str = "auto"
    task: str = ""
    task_config: dict[str, bool | int | float | str | None] = {}
    data: str = ""
    own_data: str = ""
    file_folder: str = ""
    format: int = 2
