"""What the tasks share that tell what a picture shows: settings, the way from bytes to numbers, guesses.

A picture of the owner's, made alike to those that a net was trained on.

Nets that begin with weights that others published, all but their last layer.

Pictures as letters: for terminals, whatever they can do.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.functional import interpolate, pad
from torch.utils.data import Dataset, TensorDataset

from p2ptrain.protocol.errors import ConfigError, ManifestError
from p2ptrain.tasks import models
from p2ptrain.tasks.loaders import files
from p2ptrain.tasks.loaders.images import decode
from p2ptrain.trainer.data.folders import typed_path
from p2ptrain.trainer.losses import classification, smoothed
from p2ptrain.trainer.recipe import Recipe
from p2ptrain.trainer.task import Task
from p2ptrain.trainer.weights import importing

LETTERS = " .:-=+*#%@"
"""From dark to bright, on a dark screen."""

WIDTH = 32


def draw(image: Tensor) -> str:
    """Draw a picture of shape (channels, height, width), a letter for two pixels one above the other."""
    grey = image.float().mean(0, keepdim=True).unsqueeze(0).cpu()
    height, width = image.shape[-2:]
    columns = min(WIDTH, width)
    small = interpolate(grey, (max(1, columns * height // width // 2), columns), mode="area")[0, 0]
    shade = (small - small.min()) / (small.max() - small.min()).clamp(min=1)
    places = (shade * (len(LETTERS) - 1)).round().to(torch.int64)
    return "\n".join("".join(LETTERS[place] for place in row).rstrip() for row in places.tolist())


WEIGHTS = "resnet20_cifar10"
FILE = "resnet20-12fca82f.th"
"""ResNet-20, 91.73 % on CIFAR-10, for pictures with the mean and deviation of ImageNet (Idelbayev 2018)."""

LAST = "linear."


def begin(net: nn.Module, model: str) -> None:
    """Give a ResNet-20 the published weights; its last layer stays as it was drawn.

    Raises:
        ManifestError: no weights are known for this net.
        ConfigError: they are not here, and could not be got.
    """
    twin = models.build("resnet20", in_channels=3, size=32, classes=10)
    mine, theirs = net.state_dict(), twin.state_dict()
    body = [name for name in theirs if not name.startswith(LAST)]
    if model != "resnet20" or any(mine[name].shape != theirs[name].shape for name in body):
        raise ManifestError(
            "published weights are known for resnet20 of the usual width",
            "`--set model=resnet20`, or `--set pretrained=false`",
        )
    path = files.find(WEIGHTS) / FILE
    files.read(path, WEIGHTS)  # compares its checksum
    importing.fit(importing.read(path), twin)
    net.load_state_dict({name: theirs[name] for name in body}, strict=False)


FILE_BYTES_MAX = 64 * 1024 * 1024


def see(path: str, size: int, channels: int, white: int = 255) -> Tensor:
    """Read a picture, and scale the square in its middle.

    Args:
        path: of the file.
        size: pixels along a side.
        channels: 3: red, green and blue; 1: brightness.
        white: value of the brightest pixel.

    Returns:
        uint8 of shape (channels, size, size).

    Raises:
        ConfigError: there is no picture in that file.
    """
    if not path:
        raise ConfigError("there is no picture to look at", "name the file of one")
    file = typed_path(path)
    content = files.read(file, most=FILE_BYTES_MAX)
    with files.reading(file):
        pixels = torch.from_numpy(decode(content, channels, size).copy())
    height, width, _ = pixels.shape
    side = min(height, width)
    top, left = (height - side) // 2, (width - side) // 2
    square = pixels[top : top + side, left : left + side].permute(2, 0, 1).unsqueeze(0).float()
    scaled = interpolate(square, (size, size), mode="bilinear", antialias=True)[0]
    return (scaled * (white / 255)).round().clamp(0, white).to(torch.uint8)


SHIFT = 8
"""In training pictures move by up to an eighth of their side: 4 pixels of 32 (He 2015)."""

GUESSES = 3

IMAGENET_MEAN: tuple[float, ...] = (0.485, 0.456, 0.406)
IMAGENET_DEVIATION: tuple[float, ...] = (0.229, 0.224, 0.225)
"""Of red, green and blue from 0 to 1: what nets for photographs are used to."""


@dataclass(frozen=True, kw_only=True)
class PictureConfig(Recipe):
    """Settings that tasks with pictures share.

    model: `cnn2`, `cnn3`, `mlp`, `resnet20`; with the extra `zoo` also `vgg16`, `vgg19`, `resnet50`,
        `resnet152`, `inceptionv4`, `mobilenetv3`.
    width: of the first layer, in models that can have another; 0: what suits the model.
    dropout: share that is left out, in models that do that; below 0: what suits the model.
    """

    model: str = "cnn3"
    width: int = 0
    dropout: float = -1.0


@dataclass(frozen=True, kw_only=True)
class PhotoConfig(PictureConfig):
    """Settings of tasks with small photographs.

    examples: so many of the training set; 0: all.
    pretrained: resnet20 begins with published weights, all but its last layer.
    """

    examples: int = 0
    pretrained: bool = False


@dataclass(frozen=True)
class Look:
    """What the pictures of a data set are like.

    size: pixels along a side.
    names: gives the name of each class in order.
    mean, deviation: of the pixels as shares of `white`, one for each channel.
    flips: a mirrored picture shows the same thing.
    white: the largest value of a pixel.
    """

    size: int
    classes: int
    names: Callable[[], Sequence[str]]
    mean: tuple[float, ...]
    deviation: tuple[float, ...]
    flips: bool = True
    white: int = 255

    @property
    def channels(self) -> int:
        """How many numbers a pixel has."""
        return len(self.mean)


def picture_task(
    name: str,
    look: Callable[[Any], Look],
    data: Callable[[Any, str], "Dataset[Any]"],
    config: type[PictureConfig],
) -> Task:
    """Return a task whose examples are pictures and classes.

    Args:
        name: what manifests call it.
        look: tells from the config what the pictures are like.
        data: gives uint8 of shape (channels, size, size), and the class as int64.
        config: has the defaults of this task.
    """

    @lru_cache(maxsize=1)
    def tests(cfg: Any) -> "Dataset[Any]":
        return data(cfg, "test")

    def sample(net: nn.Module, cfg: Any, prompt: str) -> str:
        return guess(net, look(cfg), prompt) if prompt else show_one(net, look(cfg), tests(cfg))

    return Task(
        name,
        version="1",
        model=lambda cfg: build(cfg, look(cfg)),
        data=data,
        loss=classification,
        config=config,
        sample=sample,
        prepare=lambda cfg, batch, training: prepare(cfg, look(cfg), batch, training),
    )


def first(count: int, images: Tensor, labels: Tensor) -> TensorDataset:
    """Return the first examples of a set; 0: all of them."""
    return TensorDataset(images[:count], labels[:count]) if count else TensorDataset(images, labels)


def build(cfg: PictureConfig, look: Look) -> nn.Module:
    """Return the model that the config names, for pictures that look like this."""
    wanted = {"width": cfg.width} if cfg.width > 0 else {}
    settings: dict[str, Any] = wanted | ({"dropout": cfg.dropout} if cfg.dropout >= 0 else {})
    known = models.settings_of(cfg.model)
    net = models.build(
        cfg.model,
        in_channels=look.channels,
        size=look.size,
        classes=look.classes,
        **{name: value for name, value in settings.items() if name in known},
    )
    if isinstance(cfg, PhotoConfig) and cfg.pretrained:
        begin(net, cfg.model)
    return net


def prepare(
    cfg: PictureConfig, look: Look, batch: tuple[Tensor, Tensor], training: bool
) -> tuple[Tensor, Tensor]:
    """Make numbers of bytes; in training, as the config says, move and mirror pictures and smooth labels.

    Args:
        cfg: says what is done in training.
        look: of the pictures.
        batch: uint8 of shape (examples, channels, size, size), and int64 of shape (examples,).
        training: whether the batch is for training.

    Returns:
        float32 of the same shape, and the classes, or the share of each class (examples, classes).
    """
    images, labels = batch
    if training and cfg.augment:
        images = moved(images, look.size // SHIFT)
        images = mirrored(images) if look.flips else images
    if training and cfg.label_smoothing:
        labels = smoothed(labels, look.classes, cfg.label_smoothing)
    return normalised(images, look), labels


def normalised(images: Tensor, look: Look) -> Tensor:
    """Return bytes as numbers with mean 0 and deviation 1: float32, of the same shape."""
    numbers = images / look.white
    if any(look.mean):
        numbers.sub_(_column(look.mean, images.device))
    if any(one != 1 for one in look.deviation):
        numbers.div_(_column(look.deviation, images.device))
    return numbers


def moved(images: Tensor, most: int) -> Tensor:
    """Move each picture by up to `most` pixels in both directions; what comes in from outside is 0."""
    count, _, height, width = images.shape
    padded = pad(images, (most, most, most, most))
    windows = padded.unfold(2, height, 1).unfold(3, width, 1)
    down, right = torch.randint(2 * most + 1, (2, count), device=images.device)
    return windows[torch.arange(count, device=images.device), :, down, right]


def mirrored(images: Tensor) -> Tensor:
    """Swap left and right in every other picture, by chance."""
    turned = torch.rand(len(images), device=images.device) < 0.5
    return torch.where(turned.view(-1, 1, 1, 1), images.flip(3), images)


def guess(net: nn.Module, look: Look, path: str) -> str:
    """Return the likeliest classes of the picture in a file and how sure the net is, one a line.

    Raises:
        ConfigError: there is no picture in that file.
    """
    image = see(path, look.size, look.channels, look.white)
    return answer(shares(net, look, image.unsqueeze(0))[0], look.names())


def show_one(net: nn.Module, look: Look, examples: "Dataset[Any]") -> str:
    """Draw any one of the examples; say what the net takes it for, and what it is."""
    place = int(torch.randint(len(examples), ()))  # type: ignore[arg-type]
    image, label = examples[place]
    is_ = _name(look.names(), int(label))
    return f"{draw(image)}\n{answer(shares(net, look, image.unsqueeze(0))[0], look.names())}\nit is: {is_}"


@torch.no_grad()
def shares(net: nn.Module, look: Look, images: Tensor) -> Tensor:
    """Return how sure the net is of each class: float32 of shape (examples, classes), on the CPU."""
    was_training = net.training
    net.eval()
    scores: Tensor = net(normalised(images.to(next(net.parameters()).device), look))
    net.train(was_training)
    return scores.float().softmax(1).cpu()


def answer(of_classes: Tensor, names: Sequence[str]) -> str:
    """Say which classes are likeliest, and how likely, one a line."""
    best = of_classes.topk(min(GUESSES, len(names)))
    lines = zip(best.values.tolist(), best.indices.tolist(), strict=True)
    return "\n".join(f"{share:6.1%}  {_name(names, index)}" for share, index in lines)


def _name(names: Sequence[str], index: int) -> str:
    return names[index] if index < len(names) else f"class {index}"


@lru_cache(maxsize=64)
def _column(numbers: tuple[float, ...], device: torch.device) -> Tensor:
    """Return one number a channel, on the device: copying it there for every batch would make it wait."""
    return torch.tensor(numbers, device=device).view(-1, 1, 1)
