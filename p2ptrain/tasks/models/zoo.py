"""Large published models from pytorchcv (the extra `zoo`). See `models.build` for the common arguments.

They are VGG (Simonyan 2014), ResNet (He 2015), Inception-v4 (Szegedy 2016) and MobileNetV3-Large
(Howard 2019). Each has a small variant for small images.
"""

import importlib
from typing import Any

from torch import nn

from p2ptrain.protocol.errors import ConfigError

SMALL_SIDE_MAX = 64
"""The largest image side that gets the small variant. CIFAR has 32 pixels, Tiny-ImageNet 64."""

INCEPTION_SIDE_MIN = 75
"""The smallest image side that survives the standard Inception-v4."""

VGG_MAP_SIDE = 7
"""The side of the feature map that VGG's classifier expects."""


def _import_family(family: str) -> Any:
    """Import a module of pytorchcv. Raises ConfigError if it is not installed."""
    try:
        return importlib.import_module(f"pytorchcv.models.{family}")
    except ModuleNotFoundError as error:
        raise ConfigError(
            "this model needs the extra `zoo`, which is not installed",
            "install p2ptrain from its clone with this extra: '.[zoo]'",
        ) from error


def _use_adaptive_pooling(features: nn.Sequential) -> None:
    """Replace pytorchcv's final pooling, which accepts only one image size."""
    features.final_pool = nn.AdaptiveAvgPool2d(1)


def inceptionv4(*, in_channels: int, size: int, classes: int, dropout: float = 0.2) -> nn.Module:
    """42,679,816 parameters for 1000 classes, 41,158,186 for ten. Designed for 299x299 pixels.

    Below 75 pixels, the stem is padded and downsamples once instead of three times: 32 pixels become 16, 7
    and 3. The parameters are the same.
    """
    family = _import_family("inceptionv4")
    net: Any = family.InceptionV4(dropout_rate=dropout, in_channels=in_channels, num_classes=classes)
    _use_adaptive_pooling(net.features)
    if size < INCEPTION_SIDE_MIN:
        stem = net.features.init_block
        _keep_size(stem)
        for layer in stem.block3.modules():
            if isinstance(layer, nn.Conv2d | nn.MaxPool2d):
                layer.stride = (2, 2)
    return net  # type: ignore[no-any-return]


def _keep_size(stem: nn.Module) -> None:
    for layer in stem.modules():
        if isinstance(layer, nn.Conv2d):
            layer.stride = (1, 1)
            layer.padding = tuple(kernel // 2 for kernel in layer.kernel_size)
        elif isinstance(layer, nn.MaxPool2d):
            layer.stride, layer.padding = 1, 1


def mobilenetv3(*, in_channels: int, size: int, classes: int, dropout: float = 0.2) -> nn.Module:
    """5,481,752 parameters for 1000 classes; 4,213,562 for ten.

    The small variant skips the first two of the five downsampling steps. The parameters are the same.
    """
    family = _import_family("mobilenetv3")
    net: Any = family.get_mobilenetv3("large", 1.0, in_channels=in_channels, num_classes=classes)
    _use_adaptive_pooling(net.features)
    net.output.dropout.p = dropout
    if size <= SMALL_SIDE_MAX:
        net.features.init_block.conv.stride = (1, 1)
        net.features.stage2.unit1.conv1.conv.stride = (1, 1)
    return net  # type: ignore[no-any-return]


def resnet50(*, in_channels: int, size: int, classes: int) -> nn.Module:
    """25,557,032 parameters for 1000 classes; the small variant has 23,520,842 for ten.

    A block downsamples in its 3x3 convolution, as is usual in benchmarks, rather than in the 1x1, as in the
    paper. The small variant has the usual CIFAR stem: a 3x3 convolution with stride 1 and no pooling.
    """
    return _resnet(50, in_channels, size, classes)


def resnet152(*, in_channels: int, size: int, classes: int) -> nn.Module:
    """60,192,808 parameters for 1000 classes; the small variant has 58,156,618 for ten. See `resnet50`."""
    return _resnet(152, in_channels, size, classes)


def _resnet(blocks: int, in_channels: int, size: int, classes: int) -> nn.Module:
    family = _import_family("resnet")
    net: Any = family.get_resnet(blocks, conv1_stride=False, in_channels=in_channels, num_classes=classes)
    _use_adaptive_pooling(net.features)
    if size <= SMALL_SIDE_MAX:
        stem = net.features.init_block
        stem.conv.conv = nn.Conv2d(in_channels, stem.conv.conv.out_channels, 3, padding=1, bias=False)
        nn.init.kaiming_uniform_(stem.conv.conv.weight)
        stem.pool = nn.Identity()
    return net  # type: ignore[no-any-return]


def vgg16(*, in_channels: int, size: int, classes: int, dropout: float = 0.5) -> nn.Module:
    """138,357,544 parameters for 1000 classes at 224 pixels; the small variant has 14,728,266 for ten.

    The small variant is the usual one for CIFAR: batch norm after each convolution, and global average
    pooling with one linear layer instead of three.
    """
    return _vgg(16, in_channels, size, classes, dropout)


def vgg19(*, in_channels: int, size: int, classes: int, dropout: float = 0.5) -> nn.Module:
    """143,667,240 parameters for 1000 classes at 224 pixels; the small variant has 20,040,522 for ten."""
    return _vgg(19, in_channels, size, classes, dropout)


def _vgg(blocks: int, in_channels: int, size: int, classes: int, dropout: float) -> nn.Module:
    family = _import_family("vgg")
    if size <= SMALL_SIDE_MAX:
        features = family.get_vgg(blocks, use_bn=True, in_channels=in_channels, num_classes=1).features
        head = (nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Dropout(dropout), nn.Linear(512, classes))
        return nn.Sequential(features, *head)
    net: Any = family.get_vgg(blocks, in_channels=in_channels, num_classes=classes)
    net.features.append(nn.AdaptiveAvgPool2d(VGG_MAP_SIDE))
    for dense in (net.output.fc1, net.output.fc2):
        dense.dropout.p = dropout
    return net  # type: ignore[no-any-return]
