"""CIFAR-10: 50,000 training and 10,000 test photographs of 32x32 pixels in ten classes."""

from torch.utils.data import TensorDataset

from p2ptrain.tasks.classification import (
    IMAGENET_DEVIATION,
    IMAGENET_MEAN,
    Look,
    PhotoConfig,
    first,
    picture_task,
)
from p2ptrain.tasks.loaders import cifar, files

NAMES = ("airplane", "automobile", "bird", "cat", "deer", "dog", "frog", "horse", "ship", "truck")

SPEC = Look(32, 10, lambda: NAMES, IMAGENET_MEAN, IMAGENET_DEVIATION)
"""The published ResNet-20 weights expect this normalisation."""


def data(cfg: PhotoConfig, split: str) -> TensorDataset:
    images, labels = cifar.read(files.find("cifar10"), split)
    return first(cfg.examples if split == "train" else 0, images, labels)


task = picture_task("cifar10", lambda cfg: SPEC, data, PhotoConfig)
