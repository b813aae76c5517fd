"""Keeps average pooling away from two faults of torch's GPU kernels, without changing what it computes.

- Its gradient is wrong for maps in channels-last: on a Mac always, and on CUDA if they are padded
  (pytorch/pytorch issues 175190 and 188344).
- On a Mac, adaptive pooling needs a side that is a multiple of its output's (pytorch/pytorch issue 143864).
"""

import torch
from torch import Tensor, nn


def with_safe_pooling[M: nn.Module](net: M) -> M:
    """Add hooks to a model's pooling layers, and return the model."""
    for layer in net.modules():
        if isinstance(layer, nn.AvgPool2d):
            layer.register_forward_pre_hook(_contiguous)
        elif isinstance(layer, nn.AdaptiveAvgPool2d) and layer.output_size not in (1, (1, 1)):  # a plain mean
            layer.register_forward_pre_hook(_divisible)
    return net


def _contiguous(_: nn.Module, inputs: tuple[Tensor]) -> Tensor:
    return inputs[0].contiguous()


def _divisible(layer: nn.AdaptiveAvgPool2d, inputs: tuple[Tensor]) -> Tensor:
    """Pool the maps here if the layer could not. It then has nothing left to do."""
    maps = inputs[0].contiguous()
    size = layer.output_size
    height, width = maps.shape[-2:]
    rows, columns = size if isinstance(size, tuple) else (size, size)
    rows, columns = rows or height, columns or width
    if not (height % rows or width % columns):
        return maps
    return _means(height, rows, maps) @ maps @ _means(width, columns, maps).T


def _means(side: int, count: int, like: Tensor) -> Tensor:
    """Return the (count, side) matrix that averages the windows of adaptive pooling."""
    outputs = torch.arange(count, device=like.device)[:, None]
    inputs = torch.arange(side, device=like.device)
    windows = ((inputs + 1) * count > outputs * side) & (inputs * count < (outputs + 1) * side)
    return (windows / windows.sum(1, keepdim=True)).to(like.dtype)
