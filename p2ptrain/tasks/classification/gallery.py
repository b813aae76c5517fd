"""Thumbnails with the model's predictions, for the swarm's page."""

from collections.abc import Callable
from io import BytesIO
from typing import Any

import torch
from PIL import Image
from torch import Tensor

from p2ptrain.trainer.process.messages import (
    IMAGE_BYTES_MAX,
    IMAGE_SIDE_MAX,
    IMAGES_MAX,
    LABEL_CHARS_MAX,
    LabelledImage,
)

QUALITIES = (95, 80, 50, 10)
"""JPEG qualities to try. At the last, even noise fits into `IMAGE_BYTES_MAX`."""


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
    for index in torch.randperm(len(examples))[:IMAGES_MAX].tolist():
        image, label = examples[index]
        probability, best = predict(image[None])[0].detach().nan_to_num().max(0)
        predicted, true = (name_of(int(one))[:LABEL_CHARS_MAX] for one in (best, label))
        gallery.append(LabelledImage(_thumbnail(image, white), predicted, float(probability), true))
    return gallery


def _thumbnail(pixels: Tensor, white: int) -> bytes:
    image = Image.fromarray((pixels * (255 / white)).byte().permute(1, 2, 0).squeeze(2).cpu().numpy())
    image.thumbnail((IMAGE_SIDE_MAX, IMAGE_SIDE_MAX))
    for quality in QUALITIES:
        image.save(file := BytesIO(), "JPEG", quality=quality, optimize=True)
        if file.tell() <= IMAGE_BYTES_MAX:
            break
    return file.getvalue()
