"""Takes one step of a picture model at a size."""

import time
from typing import NamedTuple

import torch
from torch.nn.functional import cross_entropy

from p2ptrain.models import images as models
from p2ptrain.trainer.weights import packing
from p2ptrain.trainer.weights.vector import Vector

CIFAR = (32, 10)


def imagenet(name: str) -> tuple[int, int]:
    """Return pixels a side and classes."""
    return (299 if name == "inceptionv4" else 224), 1000


class StepResult(NamedTuple):
    trainable: int
    blob_bytes: int
    loss: float
    gradient: float
    build_s: float
    step_s: float


def step(name: str, size: int, classes: int) -> StepResult:
    """Build a model in a flat vector, and run one forward and backward pass."""
    began = time.perf_counter()
    torch.manual_seed(0)
    net = models.build(name, in_channels=3, size=size, classes=classes)
    vector = Vector(net)
    built = time.perf_counter()
    loss = cross_entropy(net(torch.randn(2, 3, size, size)), torch.tensor([1, 2]))
    loss.backward()
    done = time.perf_counter()
    every = all(bool(parameter.grad is not None and parameter.grad.any()) for parameter in net.parameters())
    gradient = packing.norm(vector.gradient) if every else 0.0
    blob_bytes = packing.blob_bytes(vector.spec, "f32")
    return StepResult(vector.spec.trainable, blob_bytes, loss.item(), gradient, built - began, done - built)
