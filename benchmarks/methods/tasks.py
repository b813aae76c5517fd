"""The tasks that these experiments need beyond the built-in ones. Any swarm can train them too:

p2ptrain swarm create --task benchmarks.methods.tasks:small_mobilenet --strategy federated
"""

from dataclasses import dataclass, replace
from typing import Any

from torch import Tensor, channels_last, nn

from p2ptrain.models.classification import PhotoConfig
from p2ptrain.tasks import cifar10, fashion, mnist, tiny_imagenet
from p2ptrain.trainer.task import Task


class _ChannelsLast(nn.Module):
    """Selects the faster CPU kernels, which the simulator does not search for."""

    def forward(self, images: Tensor) -> Tensor:
        return images.to(memory_format=channels_last)


def _convolution(inputs: int, outputs: int, kernel: int = 3, stride: int = 1) -> list[nn.Module]:
    convolution = nn.Conv2d(inputs, outputs, kernel, stride, padding=kernel // 2, bias=False)
    return [convolution, nn.BatchNorm2d(outputs), nn.ReLU()]


# -- a MobileNetV3 that is small enough for a CPU --------------------------------------------------


def _small_mobilenet(_: Any) -> nn.Module:
    """MobileNetV3-Small. It keeps the strides meant for 224 pixels, and so takes a tenth of the time."""
    from pytorchcv.models.mobilenetv3 import get_mobilenetv3

    net: nn.Module = get_mobilenetv3("small", 1.0, num_classes=tiny_imagenet.SPEC.classes)
    net.features.final_pool = nn.AdaptiveAvgPool2d(1)
    return nn.Sequential(_ChannelsLast(), net)


small_mobilenet = replace(tiny_imagenet.task, name="small_mobilenet", model=_small_mobilenet)


# -- a convolutional network of any depth ----------------------------------------------------------


@dataclass(frozen=True, kw_only=True)
class Depth:
    """layers: the convolutions and the last, linear layer."""

    layers: int = 9
    width: int = 16


@dataclass(frozen=True, kw_only=True)
class DeepMnist(Depth, mnist.Config):
    pass


@dataclass(frozen=True, kw_only=True)
class DeepFashion(Depth, fashion.Config):
    full: bool = True
    weight_decay: float = 0.0


@dataclass(frozen=True, kw_only=True)
class DeepCifar(Depth, PhotoConfig):
    pass


def _deep_net(cfg: Depth, channels: int) -> nn.Module:
    """After the first, all convolutions cost the same, so the work grows with the depth alone."""
    layers = [_ChannelsLast(), *_convolution(channels, cfg.width, kernel=5, stride=2), nn.MaxPool2d(2)]
    for _ in range(cfg.layers - 2):
        layers += _convolution(cfg.width, cfg.width)
    return nn.Sequential(*layers, nn.AdaptiveAvgPool2d(3), nn.Flatten(), nn.Linear(9 * cfg.width, 10))


def _deep(task: Task, channels: int, config: type) -> Task:
    return replace(task, name=f"deep_{task.name}", model=lambda cfg: _deep_net(cfg, channels), config=config)


deep_mnist = _deep(mnist.task, 1, DeepMnist)
deep_fashion = _deep(fashion.task, 1, DeepFashion)
deep_cifar10 = _deep(cifar10.task, 3, DeepCifar)
