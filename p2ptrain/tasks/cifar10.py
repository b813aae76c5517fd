"""CIFAR-10: 50,000 training and 10,000 test photographs of 32x32 pixels in ten classes."""

from torch.utils.data import TensorDataset

from p2ptrain.data.loaders import cifar, files
from p2ptrain.models.classification import ImageSpec, PhotoConfig, first_examples, image_task

NAMES = ("airplane", "automobile", "bird", "cat", "deer", "dog", "frog", "horse", "ship", "truck")

SPEC = ImageSpec(32, 10, lambda: NAMES)
"""The published ResNet-20 weights expect the default normalisation."""


def data(cfg: PhotoConfig, split: str) -> TensorDataset:
    images, labels = cifar.read(files.find("cifar10"), split)
    return first_examples(cfg.examples if split == "train" else 0, images, labels)


task = image_task("cifar10", lambda cfg: SPEC, data, PhotoConfig)
