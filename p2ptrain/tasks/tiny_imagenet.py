"""Tiny-ImageNet: 100,000 training and 10,000 test photographs of 64x64 pixels in 200 classes."""

from torch.utils.data import TensorDataset

from p2ptrain.tasks.classification import IMAGENET_DEVIATION, IMAGENET_MEAN, Look, PictureConfig, picture_task
from p2ptrain.tasks.loaders import files, tiny_imagenet

SPEC = Look(
    tiny_imagenet.SIDE,
    200,
    lambda: tiny_imagenet.class_names(files.find("tiny_imagenet")),
    IMAGENET_MEAN,
    IMAGENET_DEVIATION,
)


def data(cfg: PictureConfig, split: str) -> TensorDataset:
    return TensorDataset(*tiny_imagenet.read(files.find("tiny_imagenet"), split))


task = picture_task("tiny_imagenet", lambda cfg: SPEC, data, PictureConfig)
