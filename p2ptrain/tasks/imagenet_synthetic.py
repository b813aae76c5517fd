"""Random images of ImageNet's size, for measuring training speed."""

from dataclasses import dataclass

import torch
from torch.utils.data import Dataset, TensorDataset

from p2ptrain.tasks.classification import IMAGENET_DEVIATION, IMAGENET_MEAN, Look, PictureConfig, picture_task
from p2ptrain.tasks.loaders.pictures import IMAGENET, Noise

TEST_SHARE = 8
"""Training examples per test example."""


@dataclass(frozen=True, kw_only=True)
class Config(PictureConfig):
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


def spec(cfg: Config) -> Look:
    names = [f"class {number}" for number in range(cfg.classes)]
    return Look(cfg.size, cfg.classes, lambda: names, IMAGENET_MEAN, IMAGENET_DEVIATION)


def data(cfg: Config, split: str) -> "Dataset[tuple[torch.Tensor, ...]] | Noise":
    if not cfg.examples:
        return Noise(IMAGENET[split], cfg.size, cfg.classes, seed=int(split == "test"))
    count = cfg.examples if split == "train" else max(1, cfg.examples // TEST_SHARE)
    noise = Noise(count, cfg.size, cfg.classes, seed=int(split == "test"))
    return TensorDataset(*noise.batch_at(torch.arange(count)))


task = picture_task("imagenet_synthetic", spec, data, Config)
