"""VGG-16 and VGG-19 (Simonyan 2014).

ResNet-50 and ResNet-152 (He 2015).

MobileNetV3, large (Howard 2019).

Inception-v4 (Szegedy 2016).

The large nets of the papers come from the extra `zoo`; here is what their files share.
"""

import importlib
from typing import Any

from torch import nn

from p2ptrain.protocol.errors import ConfigError

SMALL = 64
"""Pictures of up to so many pixels a side get the small variant of a net that is made for large ones:
it halves them less often. CIFAR has 32, Tiny-ImageNet 64."""


def collection(family: str) -> Any:
    """Return a module of pytorchcv.

    Raises:
        ConfigError: it is not installed.
    """
    try:
        return importlib.import_module(f"pytorchcv.models.{family}")
    except ModuleNotFoundError as error:
        raise ConfigError(
            "this model comes with the extra `zoo`, which is not installed",
            "install p2ptrain from its clone with this extra: '.[zoo]'",
        ) from error


def average_any_size(features: nn.Sequential) -> None:
    """Let the last pooling average whatever map arrives: the collection's demands one size of pictures."""
    features.final_pool = nn.AdaptiveAvgPool2d(1)


STEM_MIN = 75
"""Pixels a side; of fewer the stem and what follows leave nothing."""


def inceptionv4(*, in_channels: int, size: int, classes: int, dropout: float = 0.2) -> nn.Module:
    """42,679,816 parameters for 1000 classes, made for 299 pixels a side; 41,158,186 for ten.

    In the small variant (less than 75 pixels a side) the stem halves the picture once instead of three times,
    and loses no border: 32 pixels become 16, 7 and 3. The parameters are the same.

    Args:
        in_channels: of the pictures.
        size: pixels a side, at least 13.
        classes: scores that come out.
        dropout: share that is left out before the scores.
    """
    family = collection("inceptionv4")
    net: Any = family.InceptionV4(dropout_rate=dropout, in_channels=in_channels, num_classes=classes)
    average_any_size(net.features)
    if size < STEM_MIN:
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

    The small variant (up to 64 pixels a side) halves the picture three times instead of five: the first two
    halvings are left out. The parameters are the same.

    Args:
        in_channels: of the pictures.
        size: pixels a side.
        classes: scores that come out.
        dropout: share that is left out before the scores.
    """
    family = collection("mobilenetv3")
    net: Any = family.get_mobilenetv3("large", 1.0, in_channels=in_channels, num_classes=classes)
    average_any_size(net.features)
    net.output.dropout.p = dropout
    if size <= SMALL:
        net.features.init_block.conv.stride = (1, 1)
        net.features.stage2.unit1.conv1.conv.stride = (1, 1)
    return net  # type: ignore[no-any-return]


def resnet50(*, in_channels: int, size: int, classes: int) -> nn.Module:
    """25,557,032 parameters for 1000 classes; the small variant has 23,520,842 for ten.

    The 3x3 convolution of a block halves the picture, as in everybody's measurements, not the 1x1 before
    it, as in the paper. The small variant (up to 64 pixels a side) is the usual one for CIFAR: it begins
    with a 3x3 convolution that keeps the size, and no pooling.

    Args:
        in_channels: of the pictures.
        size: pixels a side.
        classes: scores that come out.
    """
    return _resnet(50, in_channels, size, classes)


def resnet152(*, in_channels: int, size: int, classes: int) -> nn.Module:
    """60,192,808 parameters for 1000 classes; the small variant has 58,156,618 for ten. See `resnet50`."""
    return _resnet(152, in_channels, size, classes)


def _resnet(blocks: int, in_channels: int, size: int, classes: int) -> nn.Module:
    family = collection("resnet")
    net: Any = family.get_resnet(blocks, conv1_stride=False, in_channels=in_channels, num_classes=classes)
    average_any_size(net.features)
    if size <= SMALL:
        begin = net.features.init_block
        begin.conv.conv = nn.Conv2d(in_channels, begin.conv.conv.out_channels, 3, padding=1, bias=False)
        nn.init.kaiming_uniform_(begin.conv.conv.weight)
        begin.pool = nn.Identity()
    return net  # type: ignore[no-any-return]


SIDE = 7
"""Of the map that the classifier of the paper takes."""


def vgg16(*, in_channels: int, size: int, classes: int, dropout: float = 0.5) -> nn.Module:
    """138,357,544 parameters for 1000 classes at 224 pixels; the small variant has 14,728,266 for ten.

    The small variant (up to 64 pixels a side) is the usual one for CIFAR: batch norm after each
    convolution, and one layer on the averaged last map instead of the classifier's three.

    Args:
        in_channels: of the pictures.
        size: pixels a side, at least 32.
        classes: scores that come out.
        dropout: share that is left out in the classifier.
    """
    return _vgg(16, in_channels, size, classes, dropout)


def vgg19(*, in_channels: int, size: int, classes: int, dropout: float = 0.5) -> nn.Module:
    """143,667,240 parameters for 1000 classes at 224 pixels; the small variant has 20,040,522 for ten.

    See `vgg16`.
    """
    return _vgg(19, in_channels, size, classes, dropout)


def _vgg(blocks: int, in_channels: int, size: int, classes: int, dropout: float) -> nn.Module:
    family = collection("vgg")
    if size <= SMALL:
        with_classifier = family.get_vgg(blocks, use_bn=True, in_channels=in_channels, num_classes=1)
        return _small(with_classifier.features, classes, dropout)
    net: Any = family.get_vgg(blocks, in_channels=in_channels, num_classes=classes)
    net.features.append(nn.AdaptiveAvgPool2d(SIDE))
    for dense in (net.output.fc1, net.output.fc2):
        dense.dropout.p = dropout
    return net  # type: ignore[no-any-return]


def _small(features: nn.Sequential, classes: int, dropout: float) -> nn.Module:
    pooled = nn.Sequential(nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Dropout(dropout))
    return nn.Sequential(features, *pooled, nn.Linear(512, classes))
