"""ResNet-20 for small pictures (He 2015, section 4.2): 269,722 parameters for ten classes.

Its tensors have the names and shapes of the weights that are widely shared for it.

Fully connected nets.

Small convolutional nets of own making.
"""

from torch import Tensor, nn
from torch.nn.functional import pad, relu


def cnn2(*, in_channels: int, size: int, classes: int, width: int = 16, dropout: float = 0.5) -> nn.Module:
    """Two convolutions. It halves the picture at once: that doubles its speed on a CPU.

    Args:
        in_channels: of the pictures.
        size: pixels a side, at least 3.
        classes: scores that come out.
        width: channels of the first convolution; the second has twice as many.
        dropout: share that is left out before the scores.
    """
    layers = [
        nn.Conv2d(in_channels, width, 5, stride=2, padding=2),
        nn.MaxPool2d(2),
        nn.ReLU(),
        nn.Conv2d(width, 2 * width, 3, padding=1),
        nn.ReLU(),
    ]
    return _classified(layers, 2 * width, (size + 1) // 4, 8, dropout, classes)


def cnn3(*, in_channels: int, size: int, classes: int, width: int = 32, dropout: float = 0.5) -> nn.Module:
    """A net on which optimisers are often compared: three times 3x3 convolution, ReLU and max pooling.

    The source does not state the widths: 32, 64 and 128 are ours. Pooling before ReLU gives the same
    numbers for a quarter of the work.

    Args:
        in_channels: of the pictures.
        size: pixels a side, at least 8.
        classes: scores that come out.
        width: channels of the first convolution; each further one has twice as many.
        dropout: share that is left out before the scores.
    """
    layers: list[nn.Module] = []
    channels, wide = in_channels, width
    for _ in range(3):
        layers += [nn.Conv2d(channels, wide, 3, padding=1), nn.MaxPool2d(2), nn.ReLU()]
        channels, wide = wide, 2 * wide
    return _classified(layers, channels, size // 8, 4, dropout, classes)


def _classified(
    layers: list[nn.Module], channels: int, side: int, side_max: int, dropout: float, classes: int
) -> nn.Module:
    """End a net whose last map has that many channels and places a side; more places are averaged."""
    if side > side_max:
        layers.append(nn.AdaptiveAvgPool2d(side_max))
        side = side_max
    scores = nn.Linear(channels * side * side, classes)
    return nn.Sequential(*layers, nn.Flatten(), nn.Dropout(dropout), scores)


def mlp(
    *, in_channels: int, size: int, classes: int, width: int = 64, layers: int = 1, dropout: float = 0.0
) -> nn.Module:
    """Take a picture as one list of numbers.

    Args:
        in_channels: of the pictures.
        size: pixels a side.
        classes: scores that come out.
        width: of each hidden layer.
        layers: how many hidden ones there are.
        dropout: share that is left out after each of them.
    """
    return perceptron(in_channels * size * size, classes, width, layers, dropout)


def perceptron(inputs: int, classes: int, width: int, layers: int, dropout: float) -> nn.Module:
    """Return a net for inputs of any shape with that many numbers an example."""
    found: list[nn.Module] = [nn.Flatten()]
    for _ in range(layers):
        found += [nn.Linear(inputs, width), nn.ReLU()]
        if dropout:
            found.append(nn.Dropout(dropout))
        inputs = width
    return nn.Sequential(*found, nn.Linear(inputs, classes))


BLOCKS = 3


def resnet20(*, in_channels: int, size: int, classes: int, width: int = 16) -> nn.Module:
    """Three stages of three blocks, the picture halved between them; made for 32 pixels a side.

    Args:
        in_channels: of the pictures.
        size: pixels a side, any: the last map is averaged.
        classes: scores that come out.
        width: channels of the first stage; each further one has twice as many.
    """
    return ResNet20(in_channels, classes, width)


class ResNet20(nn.Module):
    """Scores of shape (examples, classes) for pictures of shape (examples, in_channels, any, any)."""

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

    def forward(self, pictures: Tensor) -> Tensor:
        maps: Tensor = relu(self.bn1(self.conv1(pictures)), inplace=True)
        maps = self.layer3(self.layer2(self.layer1(maps)))
        scores: Tensor = self.linear(maps.mean((2, 3)))
        return scores


class Block(nn.Module):
    """Two convolutions and a shortcut without parameters: every other pixel, new channels 0 (option A)."""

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
    first = Block(in_channels, channels)
    return nn.Sequential(first, *(Block(channels, channels) for _ in range(BLOCKS - 1)))
