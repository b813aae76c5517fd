"""Photographs of textures, one folder per class, cut into patches."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import nn

from p2ptrain.protocol.errors import ConfigError
from p2ptrain.tasks.classification import (
    IMAGENET_DEVIATION,
    IMAGENET_MEAN,
    Look,
    PictureConfig,
    answer,
    picture_task,
    shares,
)
from p2ptrain.tasks.loaders import textures
from p2ptrain.tasks.loaders.files import reading
from p2ptrain.tasks.loaders.images import size_of
from p2ptrain.trainer.data.folders import typed_path

GREY: tuple[tuple[float, ...], tuple[float, ...]] = (0.45,), (0.23,)
"""The greyscale mean and standard deviation, derived from ImageNet's RGB values."""

PATCHES_MAX = 64
"""The most patches used to classify one photograph."""


@dataclass(frozen=True, kw_only=True)
class Config(PictureConfig):
    """Settings of the patches.

    classes: maximum number of class folders; the Describable Textures Dataset has 47.
    size: side of a patch, in pixels; the source of this task uses 256.
    overlap: overlap of neighbouring patches, as a fraction of their side.
    turns: rotations of each patch: 1, 2 or 4.
    colours: use colour instead of greyscale.
    contrast: normalise the contrast of each patch.
    """

    classes: int = 47
    size: int = 64
    overlap: float = 0.5
    turns: int = 4
    colours: bool = True
    contrast: bool = True


def spec(cfg: Config) -> Look:
    mean, deviation = (IMAGENET_MEAN, IMAGENET_DEVIATION) if cfg.colours else GREY
    if cfg.contrast:
        mean = (textures.MIDDLE / 255,) * len(mean)
        deviation = (textures.DEVIATION / 255,) * len(mean)
    return Look(cfg.size, cfg.classes, lambda: names(cfg), mean, deviation)


def names(cfg: Config) -> Sequence[str]:
    found = textures.class_names(textures.find())
    if len(found) > cfg.classes:
        raise ConfigError(
            f"found {len(found)} classes of textures, more than {cfg.classes}",
            f"set `classes` to {len(found)}",
        )
    return found


def data(cfg: Config, split: str) -> textures.Patches:
    names(cfg)
    return textures.read(textures.find(), split, _grid(cfg))


def _grid(cfg: Config) -> textures.Cut:
    channels = 3 if cfg.colours else 1
    return textures.Cut(cfg.size, cfg.overlap, turns=cfg.turns, channels=channels, contrast=cfg.contrast)


def sample(net: nn.Module, cfg: Any, prompt: str) -> str:
    """Classify a photograph by averaging the predictions for its patches."""
    if not prompt:
        raise ConfigError("no photograph was given", "give the path of an image file")
    file = typed_path(prompt)
    with reading(file):
        width, height = size_of(file)
    whole = textures.Patches(
        [textures.Photograph(file, 0, width, height)], replace(_grid(cfg), overlap=0, turns=1)
    )
    if not len(whole):
        raise ConfigError(f"{file} is smaller than a patch of {cfg.size} pixels", "choose another photograph")
    patches, _ = whole.batch_at(torch.arange(min(len(whole), PATCHES_MAX)))
    return answer(shares(net, spec(cfg), patches).mean(0), names(cfg))


task = replace(picture_task("textures", spec, data, Config), sample=sample)
