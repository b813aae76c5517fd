"""Splits batches into micro-batches that fit into memory."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm

from p2ptrain.protocol.errors import ManifestError
from p2ptrain.protocol.limits import GIB
from p2ptrain.protocol.validation import Size
from p2ptrain.trainer.training.memory import check_limit, is_out_of_memory, peak_bytes, reset_peak

EXAMPLES_MIN = 2
"""Batch norm needs two examples to compute a variance."""

FIRST_TOKENS = 512
"""A language model starts with micro-batches of about this size, which keeps a CPU busy (measured)."""


def _describe_full(device: torch.device) -> str:
    if device.type != "cuda":
        return "memory is full" if device.type == "cpu" else "the GPU's memory is full"
    return f"the GPU's {torch.cuda.get_device_properties(device).total_memory / GIB:.0f} GiB are full"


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
        self._polite_count = 1  # the fewest while the device rests between them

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
        count = max(count, min(self._polite_count, self.count_max))
        if size != self._batch_size:
            count = -(-count * size // self._batch_size)
            count = min(count, len(share) // EXAMPLES_MIN) if self.normalises else count
        return split_batch(share, count)

    def run_with_retry[T](self, work: Callable[[int], T]) -> T:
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
