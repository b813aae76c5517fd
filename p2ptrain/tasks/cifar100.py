"""CIFAR-100: 50,000 training and 10,000 test photographs of 32x32 pixels in a hundred classes."""

from torch.utils.data import TensorDataset

from p2ptrain.data.loaders import cifar, files
from p2ptrain.models.classification import ImageSpec, PhotoConfig, first_examples, image_task

SPEC = ImageSpec(32, 100, lambda: cifar.class_names(files.find("cifar100")))


def data(cfg: PhotoConfig, split: str) -> TensorDataset:
    images, labels = cifar.read(files.find("cifar100"), split)
    return first_examples(cfg.examples if split == "train" else 0, images, labels)


task = image_task("cifar100", lambda cfg: SPEC, data, PhotoConfig)
