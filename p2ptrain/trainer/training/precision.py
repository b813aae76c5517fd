"""Mixed precision and memory layout.

Weights, gradients and losses always stay float32, and the order of the flat vector never changes.
"""

from collections.abc import Callable, MutableMapping
from copy import copy
from dataclasses import dataclass
from typing import Any, TypeVar

import torch
from torch import Tensor, nn
from torch.nn.modules.conv import _ConvNd

T = TypeVar("T")

BF16_CAPABILITY = 8
"""The first NVIDIA compute capability with native bf16. Older GPUs emulate it slowly."""


@dataclass
class ComputeMode:
    """Whether a model runs under bf16 autocast, and whether images are stored channels-last."""

    device: torch.device
    bf16: bool = False
    channels_last: bool = False

    def apply(self, function: Callable[[nn.Module, Any], T], net: nn.Module, batch: Any) -> T:
        """Call a task's `loss` or `evaluate` with a prepared batch on the device."""
        if self.channels_last:
            try:
                return self._call(function, net, map_tensors(batch, _channels_last))
            except RuntimeError as error:
                if "view size is not compatible" not in str(error):
                    raise
            self.channels_last = False  # the model flattens with `view`, which needs the usual layout
        return self._call(function, net, batch)

    def _call(self, function: Callable[[nn.Module, Any], T], net: nn.Module, batch: Any) -> T:
        if not self.bf16:
            return function(net, batch)
        with torch.autocast(self.device.type, torch.bfloat16):
            return function(net, batch)

    def __str__(self) -> str:
        """Return a suffix for the device's description."""
        return ", in bf16" if self.bf16 else ""


def compute_mode(device: torch.device, net: nn.Module, precision: str) -> ComputeMode:
    """Return the initial compute mode. On a CPU this is the safe one, which `autotune` may improve.

    `precision` is `auto`, `f32` (exact), `tf32` (tensor cores multiply with 11 bits instead of 24) or `bf16`
    (autocast, with tf32 for whatever stays float32).
    """
    on_cuda = device.type == "cuda"
    if on_cuda:
        fast = torch.cuda.get_device_capability(device)[0] >= BF16_CAPABILITY or torch.version.hip is not None
        precision = ("bf16" if fast else "f32") if precision == "auto" else precision
        torch.backends.cudnn.allow_tf32 = precision != "f32"
        torch.set_float32_matmul_precision("highest" if precision == "f32" else "high")
    return ComputeMode(device, precision == "bf16", on_cuda and has_conv2d(net))


def has_conv2d(net: nn.Module) -> bool:
    """Return whether a model has 2D convolutions, the only layers that the layout affects."""
    return any(isinstance(module, _ConvNd) and len(module.kernel_size) == 2 for module in net.modules())


def cpu_has_bf16() -> bool:
    """Return whether this CPU has native bf16 instructions."""
    return any(present for name, present in torch.cpu.get_capabilities().items() if "bf16" in name)


def map_tensors(batch: Any, change: Callable[[Tensor], Tensor]) -> Any:
    """Apply `change` to every tensor in nested tuples, lists and mappings."""
    if isinstance(batch, Tensor):
        return change(batch)
    if isinstance(batch, MutableMapping):
        changed = copy(batch)
        changed.update({name: map_tensors(item, change) for name, item in batch.items()})
        return changed
    if isinstance(batch, tuple | list):
        items = [map_tensors(item, change) for item in batch]
        return type(batch)(*items) if hasattr(batch, "_fields") else type(batch)(items)
    return batch


def tensors_in(batch: Any) -> list[Tensor]:
    """Return a batch's tensors in the order that `map_tensors` visits them."""
    if isinstance(batch, MutableMapping):
        batch = list(batch.values())
    if isinstance(batch, tuple | list):
        return [tensor for item in batch for tensor in tensors_in(item)]
    return [batch] if isinstance(batch, Tensor) else []


def _channels_last(tensor: Tensor) -> Tensor:
    is_images = tensor.ndim == 4 and tensor.is_floating_point()
    return tensor.contiguous(memory_format=torch.channels_last) if is_images else tensor
