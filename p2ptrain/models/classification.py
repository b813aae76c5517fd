"""Code shared by the image classification tasks: settings, preprocessing, predictions and thumbnails."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import lru_cache, partial
from io import BytesIO
from typing import Any

import torch
from PIL import Image
from torch import Tensor, nn
from torch.nn.functional import interpolate, pad
from torch.utils.data import Dataset, TensorDataset

from p2ptrain.data.loaders import files
from p2ptrain.data.loaders.images import FILE_BYTES_MAX, decode
from p2ptrain.models import images as models
from p2ptrain.protocol.errors import ConfigError, ManifestError
from p2ptrain.trainer.data.folders import parse_path
from p2ptrain.trainer.losses import classification, smoothed
from p2ptrain.trainer.process import messages
from p2ptrain.trainer.process.messages import LabelledImage
from p2ptrain.trainer.recipe import Recipe
from p2ptrain.trainer.task import Task
from p2ptrain.trainer.weights import importing
from p2ptrain.trainer.weights.evaluate import evaluating

QUALITIES = (95, 80, 50, 10)
"""JPEG qualities to try. At the last, even noise fits into `IMAGE_BYTES_MAX`."""

SHADES = " .:-=+*#%@"
"""From dark to bright, on a dark screen."""

ASCII_ART_WIDTH = 32
TOP_K = 3

SHIFT_DIVISOR = 8
"""Augmentation shifts an image by up to an eighth of its side: 4 pixels of 32 (He 2015)."""

IMAGENET_MEAN: tuple[float, ...] = (0.485, 0.456, 0.406)
IMAGENET_STD: tuple[float, ...] = (0.229, 0.224, 0.225)
"""The usual normalisation for photographs, for RGB values from 0 to 1."""

WEIGHTS, WEIGHTS_FILE = "resnet20_cifar10", "resnet20-12fca82f.th"
"""ResNet-20 with 91.73 % on CIFAR-10, trained with ImageNet normalisation (Idelbayev 2018)."""


@dataclass(frozen=True, kw_only=True)
class ImageConfig(Recipe):
    """Settings shared by the image tasks.

    model: `cnn2`, `cnn3`, `mlp`, `resnet20`, `vgg16_narrow`; with the extra `zoo` also `vgg16`, `vgg19`,
        `resnet50`, `resnet152`, `inceptionv4`, `mobilenetv3`.
    width: width of the first layer, if the model allows a choice; 0 uses the model's default.
    dropout: dropout rate, if the model has one; a negative value uses the model's default.
    """

    model: str = "cnn3"
    width: int = 0
    dropout: float = -1.0


@dataclass(frozen=True, kw_only=True)
class PhotoConfig(ImageConfig):
    """Settings of tasks with small photographs.

    examples: number of training examples to use; 0 uses all.
    pretrained: start resnet20 from published weights, except for its last layer.
    """

    examples: int = 0
    pretrained: bool = False


@dataclass(frozen=True)
class ImageSpec:
    """The format of a data set's images.

    size: side length in pixels.
    names: returns the class names in order.
    mean, deviation: per-channel statistics, as fractions of `white`.
    flips: whether a horizontal flip preserves the label.
    white: the largest pixel value.
    """

    size: int
    classes: int
    names: Callable[[], Sequence[str]]
    mean: tuple[float, ...] = IMAGENET_MEAN
    deviation: tuple[float, ...] = IMAGENET_STD
    flips: bool = True
    white: int = 255

    @property
    def channels(self) -> int:
        return len(self.mean)


def image_task(
    name: str,
    spec: Callable[[Any], ImageSpec],
    data: Callable[[Any, str], Dataset[Any]],
    config: type[ImageConfig],
) -> Task:
    """Build a task whose `data` returns uint8 images of shape (channels, size, size) with int64 labels."""

    @lru_cache(maxsize=1)
    def test_set(cfg: Any) -> Dataset[Any]:
        return data(cfg, "test")

    def sample(net: nn.Module, cfg: Any, prompt: str) -> str:
        if prompt:
            return classify_file(net, spec(cfg), prompt)
        return classify_random_example(net, spec(cfg), test_set(cfg))

    def gallery(net: nn.Module, cfg: Any) -> list[LabelledImage]:
        form = spec(cfg)
        return random_gallery(
            test_set(cfg), partial(class_probabilities, net, form), partial(_name, form.names()), form.white
        )

    return Task(
        name,
        version="1",
        model=lambda cfg: build(cfg, spec(cfg)),
        data=data,
        loss=classification,
        config=config,
        sample=sample,
        gallery=gallery,
        prepare=lambda cfg, batch, training: prepare(cfg, spec(cfg), batch, training),
    )


def first_examples(count: int, images: Tensor, labels: Tensor) -> TensorDataset:
    """Return the first `count` examples, or all if it is 0."""
    return TensorDataset(images[:count], labels[:count]) if count else TensorDataset(images, labels)


def build(cfg: ImageConfig, spec: ImageSpec) -> nn.Module:
    wanted = {"width": cfg.width} if cfg.width > 0 else {}
    settings: dict[str, Any] = wanted | ({"dropout": cfg.dropout} if cfg.dropout >= 0 else {})
    settings = {name: value for name, value in settings.items() if name in models.settings_of(cfg.model)}
    net = models.build(cfg.model, in_channels=spec.channels, size=spec.size, classes=spec.classes, **settings)
    if isinstance(cfg, PhotoConfig) and cfg.pretrained:
        load_pretrained(net, cfg.model)
    return net


def load_pretrained(net: nn.Module, model: str) -> None:
    """Load the published ResNet-20 weights into all layers but the last.

    Raises:
        ManifestError: there are no published weights for this model.
        ConfigError: the weights are missing and cannot be downloaded.
    """
    reference = models.build("resnet20", in_channels=3, size=32, classes=10)
    state, published = net.state_dict(), reference.state_dict()
    body = [name for name in published if not name.startswith("linear.")]
    if model != "resnet20" or any(state[name].shape != published[name].shape for name in body):
        raise ManifestError(
            "published weights are only available for resnet20 at its default width",
            "use `--set model=resnet20` or `--set pretrained=false`",
        )
    path = files.find(WEIGHTS) / WEIGHTS_FILE
    files.read(path, WEIGHTS)  # verifies the checksum
    importing.load_into(importing.read(path), reference)
    net.load_state_dict({name: published[name] for name in body}, strict=False)


def prepare(
    cfg: ImageConfig, spec: ImageSpec, batch: tuple[Tensor, Tensor], training: bool
) -> tuple[Tensor, Tensor]:
    """Normalise a batch. In training, also augment images and smooth labels as configured.

    Images of shape (examples, channels, size, size) go from uint8 to float32. Labels are int64 of shape
    (examples,), and become probabilities of shape (examples, classes) when smoothed.
    """
    images, labels = batch
    if training and cfg.augment:
        images = random_shift(images, spec.size // SHIFT_DIVISOR)
        images = random_flip(images) if spec.flips else images
    if training and cfg.label_smoothing:
        labels = smoothed(labels, spec.classes, cfg.label_smoothing)
    return normalised(images, spec), labels


def normalised(images: Tensor, spec: ImageSpec) -> Tensor:
    """Convert uint8 images to float32 with mean 0 and standard deviation 1."""
    values = images / spec.white
    if any(spec.mean):
        values.sub_(_per_channel(spec.mean, images.device))
    if any(one != 1 for one in spec.deviation):
        values.div_(_per_channel(spec.deviation, images.device))
    return values


def random_shift(images: Tensor, pixels_max: int) -> Tensor:
    """Shift each image by up to `pixels_max` along both axes, padding with zeros."""
    count, _, height, width = images.shape
    padded = pad(images, (pixels_max, pixels_max, pixels_max, pixels_max))
    windows = padded.unfold(2, height, 1).unfold(3, width, 1)
    down, right = torch.randint(2 * pixels_max + 1, (2, count), device=images.device)
    return windows[torch.arange(count, device=images.device), :, down, right]


def random_flip(images: Tensor) -> Tensor:
    """Flip each image horizontally with probability 0.5."""
    flip = torch.rand(len(images), device=images.device) < 0.5
    return torch.where(flip.view(-1, 1, 1, 1), images.flip(3), images)


def load_image(path: str, size: int, channels: int, white: int = 255) -> Tensor:
    """Load, centre-crop and resize an image: uint8 of shape (channels, size, size), from 0 to `white`.

    Raises:
        ConfigError: the file is not a readable image.
    """
    if not path:
        raise ConfigError("no image was given", "give the path of an image file")
    file = parse_path(path)
    content = files.read(file, bytes_max=FILE_BYTES_MAX)
    with files.reading(file):
        pixels = torch.from_numpy(decode(content, channels, size).copy())
    height, width, _ = pixels.shape
    side = min(height, width)
    top, left = (height - side) // 2, (width - side) // 2
    square = pixels[top : top + side, left : left + side].permute(2, 0, 1).unsqueeze(0).float()
    scaled = interpolate(square, (size, size), mode="bilinear", antialias=True)[0]
    return (scaled * (white / 255)).round().clamp(0, white).to(torch.uint8)


def ascii_art(image: Tensor) -> str:
    """Draw an image of shape (channels, height, width). A character covers two rows of pixels."""
    grey = image.float().mean(0, keepdim=True).unsqueeze(0).cpu()
    height, width = image.shape[-2:]
    columns = min(ASCII_ART_WIDTH, width)
    small = interpolate(grey, (max(1, columns * height // width // 2), columns), mode="area")[0, 0]
    shade = (small - small.min()) / (small.max() - small.min()).clamp(min=1)
    levels = (shade * (len(SHADES) - 1)).round().to(torch.int64)
    return "\n".join("".join(SHADES[level] for level in row).rstrip() for row in levels.tolist())


def classify_file(net: nn.Module, spec: ImageSpec, path: str) -> str:
    image = load_image(path, spec.size, spec.channels, spec.white)
    return format_predictions(class_probabilities(net, spec, image.unsqueeze(0))[0], spec.names())


def classify_random_example(net: nn.Module, spec: ImageSpec, examples: Dataset[Any]) -> str:
    """Draw a random example, followed by the predictions and the true label."""
    image, label = examples[int(torch.randint(len(examples), ()))]  # type: ignore[arg-type]
    predictions = format_predictions(class_probabilities(net, spec, image.unsqueeze(0))[0], spec.names())
    return f"{ascii_art(image)}\n{predictions}\ntrue label: {_name(spec.names(), int(label))}"


def class_probabilities(net: nn.Module, spec: ImageSpec, images: Tensor) -> Tensor:
    """Return class probabilities: float32 of shape (examples, classes), on the CPU."""
    with evaluating(net):
        scores: Tensor = net(normalised(images.to(next(net.parameters()).device), spec))
    return scores.float().softmax(1).cpu()


def format_predictions(probabilities: Tensor, names: Sequence[str]) -> str:
    """List the most likely classes with their probabilities, one per line."""
    best = probabilities.topk(min(TOP_K, len(names)))
    lines = zip(best.values.tolist(), best.indices.tolist(), strict=True)
    return "\n".join(f"{share:6.1%}  {_name(names, index)}" for share, index in lines)


def random_gallery(
    examples: Any, predict: Callable[[Tensor], Tensor], name_of: Callable[[int], str], white: int = 255
) -> list[LabelledImage]:
    """Classify a few random examples.

    Args:
        examples: a data set of uint8 images of shape (1 or 3, height, width), with labels.
        predict: maps a batch of those images to class probabilities.
        name_of: returns the name of a class.
        white: the largest pixel value.
    """
    gallery = []
    for index in torch.randperm(len(examples))[: messages.IMAGES_MAX].tolist():
        image, label = examples[index]
        probability, best = predict(image[None])[0].detach().nan_to_num().max(0)
        predicted, true = (name_of(int(one))[: messages.LABEL_CHARS_MAX] for one in (best, label))
        gallery.append(LabelledImage(_thumbnail(image, white), predicted, float(probability), true))
    return gallery


def _thumbnail(pixels: Tensor, white: int) -> bytes:
    image = Image.fromarray((pixels * (255 / white)).byte().permute(1, 2, 0).squeeze(2).cpu().numpy())
    image.thumbnail((messages.IMAGE_SIDE_MAX, messages.IMAGE_SIDE_MAX))
    for quality in QUALITIES:
        image.save(file := BytesIO(), "JPEG", quality=quality, optimize=True)
        if file.tell() <= messages.IMAGE_BYTES_MAX:
            break
    return file.getvalue()


def _name(names: Sequence[str], index: int) -> str:
    return names[index] if index < len(names) else f"class {index}"


@lru_cache(maxsize=64)
def _per_channel(values: tuple[float, ...], device: torch.device) -> Tensor:
    """Cache per-channel values on the device, since a copy for every batch would stall it."""
    return torch.tensor(values, device=device).view(-1, 1, 1)
