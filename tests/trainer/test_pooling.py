"""Pooling that avoids torch's faulty kernels computes what torch's does on a CPU."""

from copy import deepcopy

import pytest
import torch
from torch import nn

from p2ptrain.trainer.training.pooling import with_safe_pooling


@pytest.mark.parametrize("shape", [(1, 1), (3, 7), (8, 8), (13, 6)])
@pytest.mark.parametrize(
    "layer", [nn.AvgPool2d(3, 1, 1), nn.AdaptiveAvgPool2d(2), nn.AdaptiveAvgPool2d((7, None))], ids=str
)
def test_values_and_gradients_are_the_same_and_the_kernel_gets_what_it_can_take(layer, shape):
    safe, given = with_safe_pooling(deepcopy(layer)), []
    safe.register_forward_pre_hook(lambda _, inputs: given.append(inputs[0]))
    maps = torch.randn(2, 3, *shape, generator=torch.Generator().manual_seed(0))
    maps = maps.contiguous(memory_format=torch.channels_last).requires_grad_()
    found, expected = safe(maps), layer(maps)
    torch.testing.assert_close(found, expected)
    torch.testing.assert_close(*(torch.autograd.grad(one.square().sum(), maps) for one in (found, expected)))
    assert given[0].is_contiguous()
    assert given[0].shape[-2] % found.shape[-2] == 0
