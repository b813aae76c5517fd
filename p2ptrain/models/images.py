"""Image models by name. To add one, write a builder function and list it in `MODELS`.

In the two CNNs and ResNet-20, `width` is the channel count of the first stage; each later stage doubles it.
VGG (Simonyan 2014), ResNet-50 and -152 (He 2015), Inception-v4 (Szegedy 2016) and MobileNetV3-Large
(Howard 2019) come from pytorchcv (the extra `zoo`), and each has a variant for small images.
"""

import importlib
import inspect
from collections.abc import Callable
from functools import partial
from typing import Any

from torch import Tensor, channels_last, nn
from torch.nn.functional import pad, relu

from p2ptrain.protocol.errors import ConfigError, ManifestError
from p2ptrain.system.installation import extra_hint
from p2ptrain.trainer.task import suggest
from p2ptrain.trainer.training.pooling import with_safe_pooling

PIXELS_MIN = {"cnn2": 3, "cnn3": 8, "vgg16": 32, "vgg16_narrow": 32, "vgg19": 32, "inceptionv4": 13}
"""The smallest image side that survives a model's downsampling. Other models accept any size."""

BLOCKS_PER_STAGE = 3

SMALL_SIDE_MAX = 64
"""The largest image side that gets the small variant. CIFAR has 32 pixels, Tiny-ImageNet 64."""

INCEPTION_SIDE_MIN = 75
"""The smallest image side that survives the standard Inception-v4."""

VGG_16_STAGES = ((2, 1), (2, 2), (3, 4), (3, 8), (3, 8))
"""For each stage, its convolutions and its channels as a multiple of the first."""

QUICK_STATISTICS = 0.3
"""Batch norm's momentum. At the usual 0.1, its statistics lag behind rounds of a few steps."""

VGG_MAP_SIDE = 7
"""The side of the feature map that VGG's classifier expects."""


def build(name: str, *, in_channels: int, size: int, classes: int, **settings: Any) -> nn.Module:
    """Build a float32 model, initialised from torch's global generator.

    Args:
        name: a key of `MODELS`.
        in_channels: image channels.
        size: image side in pixels.
        classes: number of outputs.
        settings: model-specific settings; see `settings_of`.

    Raises:
        ManifestError: the model or a setting is unknown or invalid.
        ConfigError: the model needs an extra that is not installed.
    """
    known = settings_of(name)
    for setting in settings:
        if setting not in known:
            raise ManifestError(
                f"the model {name} has no setting `{setting}`", f"its settings: {', '.join(known) or 'none'}"
            )
    if size < (least := PIXELS_MIN.get(name, 1)):
        raise ManifestError(
            f"the model {name} needs images of at least {least} pixels a side, but these have {size}",
            "choose another model",
        )
    return with_safe_pooling(MODELS[name](in_channels=in_channels, size=size, classes=classes, **settings))


def settings_of(name: str) -> tuple[str, ...]:
    """Return the names of a model's settings. Raises ManifestError for an unknown model."""
    if name not in MODELS:
        raise ManifestError(f"there is no model `{name}`", suggest(name, MODELS))
    parameters = inspect.signature(MODELS[name]).parameters.values()
    return tuple(one.name for one in parameters if one.default is not one.empty)


def cnn2(*, in_channels: int, size: int, classes: int, width: int = 16, dropout: float = 0.5) -> nn.Module:
    """Two convolutions. The first has stride 2, which doubles the speed on a CPU."""
    layers = [
        nn.Conv2d(in_channels, width, 5, stride=2, padding=2),
        nn.MaxPool2d(2),
        nn.ReLU(),
        nn.Conv2d(width, 2 * width, 3, padding=1),
        nn.ReLU(),
    ]
    return _with_head(layers, 2 * width, (size + 1) // 4, 8, dropout, classes)


def cnn3(*, in_channels: int, size: int, classes: int, width: int = 32, dropout: float = 0.5) -> nn.Module:
    """A common optimiser benchmark: three stages of 3x3 convolution, ReLU and max pooling.

    The source gives no widths, so 32, 64 and 128 are our choice. Pooling before the ReLU gives the same
    result for a quarter of the work.
    """
    layers: list[nn.Module] = []
    channels, wide = in_channels, width
    for _ in range(3):
        layers += [nn.Conv2d(channels, wide, 3, padding=1), nn.MaxPool2d(2), nn.ReLU()]
        channels, wide = wide, 2 * wide
    return _with_head(layers, channels, size // 8, 4, dropout, classes)


def _with_head(
    layers: list[nn.Module], channels: int, side: int, side_max: int, dropout: float, classes: int
) -> nn.Module:
    """Append a classifier head. A feature map larger than `side_max` is average-pooled first."""
    layers[0].register_forward_pre_hook(_greyscale_channels_last)
    if side > side_max:
        layers.append(nn.AdaptiveAvgPool2d(side_max))
        side = side_max
    scores = nn.Linear(channels * side * side, classes)
    return nn.Sequential(*layers, nn.Flatten(), nn.Dropout(dropout), scores)


def _greyscale_channels_last(_: nn.Module, inputs: tuple[Tensor]) -> Tensor | None:
    """Select the faster CPU kernels. `ComputeMode` does not, as one channel counts as either layout."""
    return inputs[0].to(memory_format=channels_last) if inputs[0].shape[1] == 1 else None


def mlp(
    *, in_channels: int, size: int, classes: int, width: int = 64, layers: int = 1, dropout: float = 0.0
) -> nn.Module:
    """An MLP on the flattened image."""
    return perceptron(in_channels * size * size, classes, width, layers, dropout)


def perceptron(inputs: int, classes: int, width: int, layers: int, dropout: float) -> nn.Module:
    """An MLP with `layers` hidden layers, for examples of any shape with `inputs` values."""
    modules: list[nn.Module] = [nn.Flatten()]
    for _ in range(layers):
        modules += [nn.Linear(inputs, width), nn.ReLU()]
        if dropout:
            modules.append(nn.Dropout(dropout))
        inputs = width
    return nn.Sequential(*modules, nn.Linear(inputs, classes))


class ResNet20(nn.Module):
    """Three stages of three blocks (He 2015, section 4.2): 269,722 parameters for ten classes.

    It is designed for 32x32 pixels but accepts any size. Tensor names and shapes match the widely shared
    pretrained weights.
    """

    def __init__(self, *, in_channels: int, size: int, classes: int, width: int = 16) -> None:
        super().__init__()
        self.conv1 = nn.Conv2d(in_channels, width, 3, padding=1, bias=False)
        self.bn1 = nn.BatchNorm2d(width)
        self.layer1 = _stage(width, width)
        self.layer2 = _stage(width, 2 * width)
        self.layer3 = _stage(2 * width, 4 * width)
        self.linear = nn.Linear(4 * width, classes)
        for module in self.modules():
            if isinstance(module, nn.Conv2d | nn.Linear):
                nn.init.kaiming_normal_(module.weight)

    def forward(self, images: Tensor) -> Tensor:
        maps: Tensor = relu(self.bn1(self.conv1(images)), inplace=True)
        maps = self.layer3(self.layer2(self.layer1(maps)))
        scores: Tensor = self.linear(maps.mean((2, 3)))
        return scores


class ResidualBlock(nn.Module):
    """Two convolutions and a parameter-free shortcut that subsamples and pads with zeros (option A)."""

    def __init__(self, in_channels: int, channels: int) -> None:
        super().__init__()
        self._halves = channels != in_channels
        self._new = (channels - in_channels) // 2
        self.conv1 = nn.Conv2d(in_channels, channels, 3, 2 if self._halves else 1, padding=1, bias=False)
        self.bn1 = nn.BatchNorm2d(channels)
        self.conv2 = nn.Conv2d(channels, channels, 3, padding=1, bias=False)
        self.bn2 = nn.BatchNorm2d(channels)

    def forward(self, maps: Tensor) -> Tensor:
        inner = relu(self.bn1(self.conv1(maps)), inplace=True)
        inner = self.bn2(self.conv2(inner))
        if self._halves:
            maps = pad(maps[:, :, ::2, ::2], (0, 0, 0, 0, self._new, self._new))
        return relu(inner + maps, inplace=True)


def _stage(in_channels: int, channels: int) -> nn.Sequential:
    first = ResidualBlock(in_channels, channels)
    return nn.Sequential(first, *(ResidualBlock(channels, channels) for _ in range(BLOCKS_PER_STAGE - 1)))


def _import_family(family: str) -> Any:
    """Import a module of pytorchcv. Raises ConfigError if it is not installed."""
    try:
        return importlib.import_module(f"pytorchcv.models.{family}")
    except ModuleNotFoundError as error:
        raise ConfigError(
            "this model needs the extra `zoo`, which is not installed",
            extra_hint("zoo"),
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


def resnet(blocks: int, *, in_channels: int, size: int, classes: int) -> nn.Module:
    """ResNet-50 has 25,557,032 parameters for 1000 classes, and ResNet-152 has 60,192,808.

    A block downsamples in its 3x3 convolution, as is usual in benchmarks, rather than in the 1x1, as in the
    paper. The small variant has the usual CIFAR stem: a 3x3 convolution with stride 1 and no pooling.
    """
    family = _import_family("resnet")
    net: Any = family.get_resnet(blocks, conv1_stride=False, in_channels=in_channels, num_classes=classes)
    _use_adaptive_pooling(net.features)
    if size <= SMALL_SIDE_MAX:
        stem = net.features.init_block
        stem.conv.conv = nn.Conv2d(in_channels, stem.conv.conv.out_channels, 3, padding=1, bias=False)
        nn.init.kaiming_uniform_(stem.conv.conv.weight)
        stem.pool = nn.Identity()
    return net  # type: ignore[no-any-return]


def vgg(blocks: int, *, in_channels: int, size: int, classes: int, dropout: float = 0.5) -> nn.Module:
    """VGG-16 has 138,357,544 parameters for 1000 classes at 224 pixels, and VGG-19 has 143,667,240.

    The small variant is the usual one for CIFAR: batch norm after each convolution, and global average
    pooling with one linear layer instead of three. It has 15 or 20 million parameters.
    """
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


def vgg16_narrow(*, in_channels: int, size: int, classes: int, width: int = 16) -> nn.Module:
    """The small variant of VGG-16 for a CPU. At a quarter of its width of 64, it has 923,130 parameters.

    A convolution begins by passing its input on, so the deep network learns as soon as a shallow one would
    (Jordan 2024, arXiv 2404.00498).
    """
    layers: list[nn.Module] = []
    channels = in_channels
    for convolutions, multiple in VGG_16_STAGES:
        for _ in range(convolutions):
            convolution = nn.Conv2d(channels, multiple * width, 3, padding=1, bias=False)
            if layers:
                nn.init.dirac_(convolution.weight[:channels])
            channels = multiple * width
            layers += [
                convolution,
                nn.BatchNorm2d(channels, momentum=QUICK_STATISTICS),
                nn.ReLU(inplace=True),
            ]
        layers.append(nn.MaxPool2d(2))
    return nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(channels, classes))


MODELS: dict[str, Callable[..., nn.Module]] = {
    "cnn2": cnn2,
    "cnn3": cnn3,
    "mlp": mlp,
    "resnet20": ResNet20,
    "vgg16": partial(vgg, 16),
    "vgg16_narrow": vgg16_narrow,
    "vgg19": partial(vgg, 19),
    "resnet50": partial(resnet, 50),
    "resnet152": partial(resnet, 152),
    "inceptionv4": inceptionv4,
    "mobilenetv3": mobilenetv3,
}
"""Each builder takes the arguments of `build`. Its arguments with defaults are the model's settings."""
