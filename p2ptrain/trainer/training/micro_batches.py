"""Limits memory use and splits batches into micro-batches that fit."""

import platform
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TypeVar

import psutil
import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm

from p2ptrain.protocol.errors import ConfigError, ManifestError
from p2ptrain.protocol.limits import GIB
from p2ptrain.protocol.validation import Size

T = TypeVar("T")

EXAMPLES_MIN = 2
"""Batch norm needs two examples to compute a variance."""

FIRST_TOKENS = 512
"""A language model starts with micro-batches of about this size, which keeps a CPU busy (measured)."""

UNPAGED = 0.95
"""Usable share of free memory on a GPU that pages. Libraries allocate outside torch too (guess)."""

OOM_MESSAGES = (
    "out of memory",
    "can't allocate memory",
    "DefaultCPUAllocator: not enough memory",
    "CUBLAS_STATUS_ALLOC_FAILED",
    "CUDNN_STATUS_ALLOC_FAILED",
)
"""Out-of-memory messages from GPUs, CPUs, CPUs on Windows, and CUDA libraries."""


class MemoryLimitError(ConfigError):
    """Training needs more memory than the user allows."""


def is_out_of_memory(error: Exception) -> bool:
    """Return whether an error means out of memory. Torch has a dedicated type only for GPUs."""
    text = str(error)
    return isinstance(error, torch.OutOfMemoryError | MemoryError) or any(
        message in text for message in OOM_MESSAGES
    )


def _describe_full(device: torch.device) -> str:
    if device.type != "cuda":
        return "memory is full" if device.type == "cpu" else "the GPU's memory is full"
    return f"the GPU's {torch.cuda.get_device_properties(device).total_memory / GIB:.0f} GiB are full"


def pages_gpu_memory() -> bool:
    """Return whether a full GPU slows down instead of failing, because Windows pages it to RAM."""
    return sys.platform == "win32" or "microsoft" in platform.release().lower()


def limit_gpu_memory(device: torch.device, max_bytes: int) -> None:
    """Limit torch to `max_bytes` of GPU memory; 0 for no limit. For CPUs, see `fit_to_memory`."""
    if device.type == "cuda":
        total = torch.cuda.get_device_properties(device).total_memory
        share = min(1.0, max_bytes / total) if max_bytes else 1.0
        if pages_gpu_memory():
            room = torch.cuda.mem_get_info(device)[0] + torch.cuda.memory_reserved(device)
            share = min(share, UNPAGED * room / total)
        torch.cuda.set_per_process_memory_fraction(share, device)
    elif device.type == "mps":
        total = torch.mps.recommended_max_memory()
        torch.mps.set_per_process_memory_fraction(min(1.0, max_bytes / total) if max_bytes else 1.0)


def free_bytes(device: torch.device) -> float:
    """Return the GPU memory that is both free and within the limit."""
    free, total = torch.cuda.mem_get_info(device)
    allowed = torch.cuda.get_per_process_memory_fraction(device) * total
    return min(float(free), allowed - torch.cuda.memory_reserved(device))


@contextmanager
def explain_batch_norm_error() -> Iterator[None]:
    """Turn batch norm's error about a single example into a ManifestError."""
    try:
        yield
    except ValueError as error:
        if "more than 1 value per channel" not in str(error):
            raise
        raise ManifestError(
            "batch norm cannot train on a single example, and this step has only one",
            "create the swarm with fewer parts and a `batch_size` of 2 or more",
        ) from error


def split_batch(positions: Tensor, count: int) -> tuple[Tensor, ...]:
    """Split a batch evenly into at most `count` parts. A leftover of one would break batch norm."""
    return positions.tensor_split(max(1, min(count, len(positions))))


class MicroBatches:
    """Tracks the number of micro-batches, doubling it whenever memory runs out.

    Micro-batches are weighted by size, so the gradient is unchanged except for rounding and batch norm.

    Attributes:
        count_min: the fewest that the task allows.
        normalises: whether the model has batch norm.
        failures: how often memory has run out.
        release: called then, to free anything held for whole batches.
        economise: the last resort, when the smallest micro-batch does not fit. Returns whether it can help.
    """

    def __init__(
        self, count: int, batch_size: int, net: nn.Module, device: torch.device, notify: Callable[[str], None]
    ) -> None:
        self._batch_size = batch_size
        self._device = device
        self._notify = notify
        self.release: Callable[[], None] = lambda: None
        self.economise: Callable[[], bool] = lambda: False
        self.normalises = any(isinstance(module, _BatchNorm) for module in net.modules())
        self.count = self.count_min = self.at_most(count)
        self.failures = 0

    @property
    def count_max(self) -> int:
        return max(1, self._batch_size // EXAMPLES_MIN) if self.normalises else self._batch_size

    def start_small(self, context: int) -> None:
        """Begin with `FIRST_TOKENS`, given the tokens of an example. A whole batch may be far too large."""
        self.count = max(self.count, min(self._batch_size * context // FIRST_TOKENS, self.count_max))

    def at_most(self, count: int) -> int:
        """Cap `count` so that batch norm gets two examples per micro-batch."""
        return min(count, self.count_max) if self.normalises else count

    def least(self, devices: int) -> int:
        """Return the smallest batch that works, which is never more than the task's."""
        return min(self._batch_size, EXAMPLES_MIN * devices) if self.normalises else 1

    def split(self, share: Tensor, count: int, size: int) -> tuple[Tensor, ...]:
        """Split a device's share of `size` examples as finely as `count` splits the task's batch."""
        if size != self._batch_size:
            count = -(-count * size // self._batch_size)
            count = min(count, len(share) // EXAMPLES_MIN) if self.normalises else count
        return split_batch(share, count)

    def run_with_retry(self, work: Callable[[int], T]) -> T:
        """Call `work(count)`, retrying with more micro-batches until it fits in memory."""
        while True:
            try:
                return work(self.count)
            except (RuntimeError, MemoryError) as error:
                if not is_out_of_memory(error) or (self.count >= self.count_max and not self.economise()):
                    raise
            # Outside the handler, the traceback and the tensors it held have been freed.
            self.failures += 1
            if self.count < self.count_max:
                self.cut(2 * self.count, _describe_full(self._device))
            self.release()
            if self._device.type == "cuda":
                torch.cuda.empty_cache()

    def cut(self, count: int, reason: str) -> None:
        """Set the number of micro-batches and tell the user why."""
        self.count = min(count, self.count_max)
        size = -(-self._batch_size // self.count)
        seen = f"; batch norm sees {size} examples at once" if self.normalises else ""
        self._notify(f"batches of {self._batch_size} in {self.count} micro-batches: {reason}{seen}")


def fit_to_memory(batches: MicroBatches, step: Callable[[], object], max_bytes: int) -> None:
    """Shrink the micro-batches so that CPU training stays below `max_bytes`.

    Memory use is extrapolated from small micro-batches, so the limit is never tested. An OS limit would kill
    the process instead, and would count memory that is only mapped.

    Raises:
        MemoryLimitError: even the smallest micro-batch needs more.
    """
    least = batches.count
    count = batches.count = batches.count_max
    reset_peak()
    before = peak_bytes()
    step()
    peak = peak_bytes()
    check_limit(peak, max_bytes)
    expected = peak - before
    while count > least and peak + expected < max_bytes:
        count = batches.count = max(least, count // 2)
        step()
        before, peak = peak, peak_bytes()
        expected = 2 * (peak - before)
    if count > least:
        batches.cut(count, f"`memory` under [limits] is {Size(max_bytes)}")


def check_limit(needed_bytes: float, max_bytes: int) -> None:
    """Raise MemoryLimitError if training on the CPU needs more than a limit that is not 0."""
    if 0 < max_bytes < needed_bytes:
        raise MemoryLimitError(
            f"training takes {needed_bytes / 1e9:.1f} GB here, more than `memory` under [limits]: "
            f"{Size(max_bytes)}",
            f'set it to "{1.2 * needed_bytes / 1e9:.1f}GB" or more, or to 0',
        )


def reset_peak() -> None:
    """Reset the peak memory counter, if the OS allows it: loading may have used more than training."""
    with suppress(OSError):
        Path("/proc/self/clear_refs").write_bytes(b"5")


def peak_bytes() -> int:
    """Return the most memory that this process has had resident."""
    with suppress(OSError, IndexError):  # on Linux, `getrusage` may still report the parent's peak
        return int(Path("/proc/self/status").read_text().split("VmHWM:")[1].split()[0]) * 1024
    if sys.platform == "win32":
        return int(psutil.Process().memory_info().peak_wset)
    import resource

    unit = 1 if sys.platform == "darwin" else 1024
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * unit
