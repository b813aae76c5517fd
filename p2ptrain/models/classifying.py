"""Says which classes an image file is likeliest to show."""

from pathlib import Path
from typing import Any

import torch
from PIL import ImageOps
from torch import Tensor

from p2ptrain.data.loaders.images import load_picture
from p2ptrain.data.shards.tensors import to_pixels
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.trainer.data import folders


@torch.no_grad()
def classify_by_timm(net: Any, prompt: str) -> str:
    """Classify an image file with the timm model of a custom training loop."""
    preprocessing = net.pretrained_cfg
    mean, std = torch.tensor([preprocessing["mean"], preprocessing["std"]]).view(2, 3, 1, 1)
    side = preprocessing["input_size"][-1]
    pixels = to_pixels(ImageOps.fit(load_picture(path_of(prompt), side), (side, side)))[None]
    scores = net((pixels / 255 - mean) / std)
    return likeliest_lines(scores[0].softmax(0), [f"class {number}" for number in range(net.num_classes)])


def path_of(prompt: str) -> Path:
    if not prompt:
        raise ConfigError("no image was given", "give the path of an image file")
    return folders.parse_path(prompt)


def likeliest_lines(probabilities: Tensor, names: list[str]) -> str:
    best = probabilities.topk(min(3, len(names)))
    return "\n".join(f"{names[at]}: {100 * share:.0f} %" for share, at in zip(*best, strict=True))
