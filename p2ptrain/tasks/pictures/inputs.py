"""Turns a batch of pixels into the network's inputs."""

import torch
from torch import Tensor
from torch.nn.functional import affine_grid, grid_sample

from p2ptrain.tasks.pictures.config import Config, preprocessing_of
from p2ptrain.trainer import losses

AREA_MIN = 0.35
"""A random crop covers at least this fraction of the image."""


def prepare(cfg: Config, batch: tuple[Tensor, Tensor], training: bool) -> tuple[Tensor, Tensor]:
    """Crop to `size` and normalise. Training uses random crops and flips."""
    pixels, labels = batch[0].float() / 255, batch[1]
    schema, size = preprocessing_of(cfg.schema), cfg.size
    if training and cfg.augment:
        area, ratio, right, down, flip = torch.rand(5, len(pixels), device=pixels.device)
        side, stretch = (AREA_MIN + (1 - AREA_MIN) * area).sqrt(), (4 / 3) ** (ratio - 0.5)
        width, height, zero = (side * stretch).clamp(max=1), (side / stretch).clamp(max=1), 0 * side
        across = [width.copysign(flip - 0.5), zero, (1 - width) * (2 * right - 1)]
        crops = torch.stack([*across, zero, height, (1 - height) * (2 * down - 1)], 1).view(-1, 2, 3)
        pixels = grid_sample(
            pixels, affine_grid(crops, [len(pixels), 3, size, size], False), align_corners=False
        )
    else:
        edge = round((pixels.shape[2] - size) / 2)
        pixels = pixels[:, :, edge : edge + size, edge : edge + size]
    if pixels.is_cpu and not training:  # up to twice as fast (measured); training has trials to choose that
        pixels = pixels.contiguous(memory_format=torch.channels_last)
    if training and cfg.label_smoothing:
        labels = losses.smoothed(labels, len(cfg.names), cfg.label_smoothing)
    mean, std = pixels.new_tensor([schema.mean, schema.std]).view(2, 3, 1, 1)
    return (pixels - mean) / std, labels
