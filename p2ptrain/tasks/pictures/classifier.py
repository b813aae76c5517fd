"""Finds the last layer of a timm model, and reads the features that go into it."""

import hashlib
from typing import Any

import torch
from torch import Tensor, nn

from p2ptrain.tasks.pictures.about import FEATURES_MAX
from p2ptrain.trainer.weights.evaluate import evaluating
from p2ptrain.trainer.weights.vector import raw_bytes


def layer_of(net: Any) -> nn.Linear | nn.Conv2d:
    """Return the last layer of a model for which `is_solvable` holds."""
    layer = net.get_classifier()
    assert isinstance(layer, nn.Linear | nn.Conv2d)
    return layer


def features(net: nn.Module, pictures: Tensor) -> Tensor:
    """Return the last layer's input for prepared pictures, as float64 of shape (n, features) on the CPU."""
    return scores_and_features(net, pictures)[1]


def scores_and_features(net: nn.Module, pictures: Tensor) -> tuple[Tensor, Tensor]:
    seen: list[Tensor] = []
    with layer_of(net).register_forward_pre_hook(lambda _, inputs: seen.append(inputs[0])), evaluating(net):
        scores = net(pictures)
    return scores, seen[-1].flatten(1).cpu().double()


def fingerprint(net: nn.Module) -> str:
    """Return a digest of the weights on which the features depend."""
    whole = hashlib.sha256()
    of_head = set(map(id, layer_of(net).parameters()))
    for tensor in net.state_dict(keep_vars=True).values():
        if id(tensor) not in of_head and tensor.is_floating_point():
            whole.update(raw_bytes(tensor))
    return whole.hexdigest()


def is_solvable(net: Any, pictures: Tensor) -> bool:
    """Return whether the model's scores are one linear function of its features.

    They are not if it has two heads, as a distilled model does, or pools after its last layer.
    """
    layer = net.get_classifier()
    if not isinstance(layer, nn.Linear | nn.Conv2d) or layer.bias is None:
        return False
    weight, (scores, found) = layer.weight.detach().flatten(1).double(), scores_and_features(net, pictures)
    if not found.shape[1] == weight.shape[1] <= FEATURES_MAX:
        return False
    expected = found @ weight.T + layer.bias.detach().double()
    return torch.allclose(scores.double(), expected, rtol=1e-2, atol=1e-3)
