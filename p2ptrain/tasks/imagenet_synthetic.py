"""Random images of ImageNet's size, for measuring training speed."""

from dataclasses import dataclass
from functools import cached_property

import torch
from torch import Tensor
from torch.utils.data import Dataset, TensorDataset

from p2ptrain.models.classification import ImageConfig, ImageSpec, image_task
from p2ptrain.protocol.limits import MIB

IMAGENET = {"train": 1_281_167, "test": 50_000}
"""The number of images in the 2012 ImageNet challenge."""

TRAIN_PER_TEST = 8
BLOCK_BYTES = 16 * MIB

STEP_BYTES = 4093
"""The offset between images: a prime, so that no two look alike. About 4,000 fit in the block."""


class RandomImages(Dataset[tuple[Tensor, int]]):
    """Random uint8 images of shape (3, size, size) with round-robin labels, identical on every computer.

    Each image is a view into one block of random bytes, so a million take no more memory than one.
    """

    def __init__(self, count: int, size: int = 224, classes: int = 1000, seed: int = 0) -> None:
        self._count = count
        self._classes = classes
        bytes_each = 3 * size * size
        different = min(count, (max(BLOCK_BYTES, 2 * bytes_each) - bytes_each) // STEP_BYTES + 1)
        total, generator = different * STEP_BYTES + bytes_each, torch.Generator().manual_seed(seed)
        block = torch.randint(0, 256, (total,), dtype=torch.uint8, generator=generator)
        self._windows = block.as_strided((different, 3, size, size), (STEP_BYTES, size * size, size, 1))

    def __len__(self) -> int:
        return self._count

    def __getitem__(self, index: int) -> tuple[Tensor, int]:
        if not 0 <= index < self._count:
            raise IndexError(f"there are {self._count} images")
        return self._windows[index % len(self._windows)], index % self._classes

    def batch_at(self, indices: Tensor) -> tuple[Tensor, Tensor]:
        """Return uint8 images (count, 3, size, size) and int64 labels (count,)."""
        return self._windows[indices % len(self._windows)], indices % self._classes

    @cached_property
    def labels(self) -> Tensor:
        return torch.arange(self._count) % self._classes


@dataclass(frozen=True, kw_only=True)
class Config(ImageConfig):
    """Settings of the images.

    size: side length in pixels: usually 224 or 256, or 299 for Inception.
    classes: number of classes, assigned in turn.
    examples: training examples to hold in memory (150 kB each at 224 pixels); 0 generates as many as
        ImageNet has, on demand.
    """

    model: str = "resnet50"
    size: int = 224
    classes: int = 1000
    examples: int = 512


def spec(cfg: Config) -> ImageSpec:
    names = [f"class {number}" for number in range(cfg.classes)]
    return ImageSpec(cfg.size, cfg.classes, lambda: names)


def data(cfg: Config, split: str) -> Dataset[tuple[torch.Tensor, ...]] | RandomImages:
    if not cfg.examples:
        return RandomImages(IMAGENET[split], cfg.size, cfg.classes, seed=int(split == "test"))
    count = cfg.examples if split == "train" else max(1, cfg.examples // TRAIN_PER_TEST)
    noise = RandomImages(count, cfg.size, cfg.classes, seed=int(split == "test"))
    return TensorDataset(*noise.batch_at(torch.arange(count)))


task = image_task("imagenet_synthetic", spec, data, Config)
