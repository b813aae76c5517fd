"""Small models: two CNNs, an MLP and ResNet-20. See `models.build` for the common arguments.

In the convolutional models, `width` is the channel count of the first stage, and each later stage doubles it.
"""

from torch import Tensor, nn
from torch.nn.functional import pad, relu

BLOCKS_PER_STAGE = 3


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
    if side > side_max:
        layers.append(nn.AdaptiveAvgPool2d(side_max))
        side = side_max
    scores = nn.Linear(channels * side * side, classes)
    return nn.Sequential(*layers, nn.Flatten(), nn.Dropout(dropout), scores)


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


def resnet20(*, in_channels: int, size: int, classes: int, width: int = 16) -> nn.Module:
    """ResNet-20 (He 2015, section 4.2): 269,722 parameters for ten classes.

    It is designed for 32x32 pixels but accepts any size.
    """
    return ResNet20(in_channels, classes, width)


class ResNet20(nn.Module):
    """Three stages of three blocks. Tensor names and shapes match the widely shared pretrained weights."""

    def __init__(self, in_channels: int, classes: int, width: int) -> None:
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
