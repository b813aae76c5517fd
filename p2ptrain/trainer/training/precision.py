"""Mixed precision and memory layout.

Weights, gradients and losses always stay float32, and the order of the flat vector never changes.
"""

from collections.abc import Callable, MutableMapping
from copy import copy
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.modules.conv import _ConvNd

from p2ptrain.trainer.training.decoder import decoder_layers

BF16_CAPABILITY, FP16_CAPABILITY = 8, 7
"""The first NVIDIA compute capabilities with tensor cores for these types. GTX 16 GPUs have none."""

_AMD_WITHOUT_BF16 = ("gfx8", "gfx900", "gfx902", "gfx906", "gfx90c", "gfx10")
"""Up to Vega, and RX 5000 and 6000. Torch's `is_bf16_supported` is true for every AMD GPU."""

SCALE_FIRST, SCALE_STEPS = 2.0**16, 2000
"""The first loss scale, and the steps without overflow after which it doubles, as in torch's `GradScaler`."""


@dataclass
class ComputeMode:
    """Whether a model runs under bf16 or fp16 autocast, and whether images are stored channels-last.

    caches_casts: whether autocast keeps all cast weights for a whole pass. That pays only if it reuses them.
    """

    device: torch.device
    bf16: bool = False
    channels_last: bool = False
    fp16: bool = False
    caches_casts: bool = True

    @property
    def dtype(self) -> torch.dtype:
        """The type of matrix products."""
        return torch.bfloat16 if self.bf16 else torch.float16 if self.fp16 else torch.float32

    def apply[T](self, function: Callable[[nn.Module, Any], T], net: nn.Module, batch: Any) -> T:
        """Call a task's `loss` or `evaluate` with a prepared batch on the device."""
        if self.channels_last:
            try:
                return self._call(function, net, map_tensors(batch, _channels_last))
            except RuntimeError as error:
                if "view size is not compatible" not in str(error):
                    raise
            self.channels_last = False  # the model flattens with `view`, which needs the usual layout
        return self._call(function, net, batch)

    def _call[T](self, function: Callable[[nn.Module, Any], T], net: nn.Module, batch: Any) -> T:
        if self.dtype == torch.float32:
            return function(net, batch)
        with torch.autocast(self.device.type, self.dtype, cache_enabled=self.caches_casts):
            return function(net, batch)

    def __str__(self) -> str:
        """Return a suffix for the device's description."""
        return ", in bf16" if self.bf16 else ", in fp16" if self.fp16 else ""


class LossScale:
    """Keeps small gradients from vanishing in fp16 (Micikevicius 2018, arXiv 1710.03740).

    A gradient that overflows is computed again at a lower scale, so no step is skipped.
    """

    def __init__(self, mode: ComputeMode, notify: Callable[[str], None]) -> None:
        self._mode, self._notify = mode, notify
        self._scale, self._steps = SCALE_FIRST, 0

    @property
    def factor(self) -> float:
        """Multiplies the loss before the backward pass."""
        return self._scale if self._mode.fp16 else 1.0

    def unscaled(self, find: Callable[[], Tensor], gradient: Tensor) -> Tensor:
        """Call `find`, which fills `gradient` and returns the loss. In fp16 this waits for the device."""
        while self._mode.fp16:
            loss = find()
            if bool(gradient.div_(self._scale).sum().isfinite()):
                self._steps += 1
                self._scale *= 1 if self._steps % SCALE_STEPS else 2
                return loss
            self._scale, self._steps = self._scale / 4, 0
            if self._scale < 1 or not bool(loss.isfinite()):
                self._mode.fp16 = False
                self._notify("training goes on in f32, because this model's values are too large for fp16")
        return find()


def compute_mode(device: torch.device, net: nn.Module, precision: str) -> ComputeMode:
    """Return the initial compute mode. On a CPU this is the safe one, which tuning may improve.

    `precision` is `auto`, `f32` (exact), `tf32` (tensor cores multiply with 11 bits instead of 24), or `bf16`
    or `fp16` (autocast, with tf32 for whatever stays float32).
    """
    on_cuda = device.type == "cuda"
    if on_cuda and precision == "auto":
        precision = fastest_precision(device)
        # Loss scaling waits for the GPU at every step, which would cost a small model more than it gains.
        precision = "f32" if precision == "fp16" and not decoder_layers(net) else precision
    if on_cuda:
        torch.backends.cudnn.allow_tf32 = precision != "f32"
        torch.set_float32_matmul_precision("highest" if precision == "f32" else "high")
    return ComputeMode(
        device,
        bf16=precision == "bf16",
        channels_last=on_cuda and has_conv2d(net),
        fp16=precision == "fp16",
        caches_casts=not decoder_layers(net),
    )


def fastest_precision(device: torch.device) -> str:
    """Return `bf16` or `fp16` if the device has instructions for it, or else `f32`."""
    if device.type != "cuda":
        return "bf16" if device.type == "cpu" and cpu_has_bf16() else "f32"
    if torch.version.hip is not None:
        architecture = getattr(torch.cuda.get_device_properties(device), "gcnArchName", "")
        return "fp16" if architecture.startswith(_AMD_WITHOUT_BF16) else "bf16"
    capability = torch.cuda.get_device_capability(device)[0]
    if capability >= BF16_CAPABILITY:
        return "bf16"
    has_tensor_cores = capability == FP16_CAPABILITY and "GTX" not in torch.cuda.get_device_name(device)
    return "fp16" if has_tensor_cores else "f32"


def has_conv2d(net: nn.Module) -> bool:
    """Return whether a model has 2D convolutions, the only layers that the layout affects."""
    return any(isinstance(module, _ConvNd) and len(module.kernel_size) == 2 for module in net.modules())


def cpu_has_bf16() -> bool:
    """Return whether this CPU has native bf16 instructions. Torch 2.10 does not say."""
    capabilities: dict[str, Any] = getattr(torch.cpu, "get_capabilities", dict)()
    return any(present for name, present in capabilities.items() if "bf16" in name)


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
