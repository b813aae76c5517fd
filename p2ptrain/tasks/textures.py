"""Photographs of textures, one folder per class, cut into patches."""

from bisect import bisect_right
from collections import OrderedDict
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import accumulate
from math import ceil
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import Dataset

from p2ptrain.data.loaders import files, images
from p2ptrain.data.loaders.images import decode, size_of
from p2ptrain.models.classification import (
    IMAGENET_MEAN,
    IMAGENET_STD,
    ImageConfig,
    ImageSpec,
    class_probabilities,
    format_predictions,
    image_task,
)
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.limits import MIB
from p2ptrain.trainer.data.folders import VARIABLE, parse_path

FILE_BYTES_MAX = 128 * MIB
CACHE_BYTES_MAX = 512 * MIB
"""Memory for decoded photographs: enough for 70 of 2272 x 1074 pixels (guess)."""

TEST_SHARE = 0.2
"""The fraction of each class's photographs. All patches of a photograph go to the same split."""

TARGET_MEAN, TARGET_STD = 127.5, 42.5
"""The targets of contrast normalisation: three standard deviations either way span a byte."""

GREY: tuple[tuple[float, ...], tuple[float, ...]] = (0.45,), (0.23,)
"""The greyscale mean and standard deviation, derived from ImageNet's RGB values."""

PATCHES_MAX = 64
"""The most patches used to classify one photograph."""


@dataclass(frozen=True)
class PatchGrid:
    """How photographs are cut into patches.

    size: side of a patch, in pixels.
    overlap: minimum horizontal overlap, in [0, 1). Patches are spaced evenly from edge to edge.
    overlap_down: minimum vertical overlap; None uses `overlap`.
    turns: rotations of each patch: 1, 2 or 4.
    channels: 1 for greyscale, 3 for colour.
    contrast: normalise the mean and standard deviation of each patch.

    The reference data (654 photographs of 2272 x 1074, "rotation, overlap, contrast normalisation") has 6,972
    patches per photograph. The defaults give 6,912, or 4.52 million in all. Overlaps of 0.9039 and 0.84 give
    exactly 6,972: 83 x 21 positions in four rotations.
    """

    size: int = 256
    overlap: float = 0.875
    overlap_down: float | None = None
    turns: int = 4
    channels: int = 3
    contrast: bool = True

    def check(self) -> None:
        """Raise ConfigError if a value is out of range."""
        down = self.overlap if self.overlap_down is None else self.overlap_down
        valid = self.size >= 1 and self.turns in (1, 2, 4) and self.channels in (1, 3)
        if not valid or not 0 <= self.overlap < 1 or not 0 <= down < 1:
            raise ConfigError(
                f"invalid patch settings: {self}",
                "overlap must be at least 0 and below 1, turns 1, 2 or 4, and channels 1 or 3",
            )

    def across(self, width: int) -> list[int]:
        """Return the left edges of the patches."""
        return _offsets(width, self.size, self.overlap)

    def down(self, height: int) -> list[int]:
        """Return the top edges of the patches."""
        return _offsets(height, self.size, self.overlap if self.overlap_down is None else self.overlap_down)

    def count(self, width: int, height: int) -> int:
        return len(self.across(width)) * len(self.down(height)) * self.turns


def _offsets(length: int, size: int, overlap: float) -> list[int]:
    free = length - size
    if free < 0:
        return []
    steps = ceil(round(free / (size * (1 - overlap)), 6))
    return [round(step * free / steps) for step in range(steps + 1)] if steps else [0]


class Photograph(NamedTuple):
    file: Path
    label: int
    width: int
    height: int


class Patches(Dataset[tuple[Tensor, int]]):
    """Labelled uint8 patches of shape (channels, size, size), located by index and cut on demand."""

    def __init__(self, photographs: list[Photograph], grid: PatchGrid, classes: tuple[str, ...] = ()) -> None:
        self.classes = classes
        self.photographs = photographs
        self.grid = grid
        self._counts = [grid.count(photo.width, photo.height) for photo in photographs]
        self._ends = list(accumulate(self._counts))
        self._cache: OrderedDict[int, images.Bytes] = OrderedDict()
        self._cache_bytes = 0
        pixels = sum(photo.width * photo.height for photo in photographs)
        self._uses_disk = pixels * grid.channels > CACHE_BYTES_MAX

    def __len__(self) -> int:
        return self._ends[-1] if self._ends else 0

    def __getitem__(self, index: int) -> tuple[Tensor, int]:
        if not 0 <= index < len(self):
            raise IndexError(f"there are {len(self)} patches")
        number = bisect_right(self._ends, index)
        photo = self.photographs[number]
        position, turn = divmod(index - (self._ends[number - 1] if number else 0), self.grid.turns)
        columns = self.grid.across(photo.width)
        row, column = divmod(position, len(columns))
        top, left, size = self.grid.down(photo.height)[row], columns[column], self.grid.size
        patch = self._photograph(number)[top : top + size, left : left + size]
        patch = np.rot90(patch, turn * 4 // self.grid.turns)
        planes = np.ascontiguousarray(patch.transpose(2, 0, 1))
        return torch.from_numpy(_equalised(planes) if self.grid.contrast else planes.copy()), photo.label

    def batch_at(self, indices: Tensor) -> tuple[Tensor, Tensor]:
        """Return uint8 patches (count, channels, size, size) and int64 labels (count,)."""
        taken = [self[index] for index in indices.tolist()]
        return torch.stack([patch for patch, _ in taken]), torch.tensor([label for _, label in taken])

    @cached_property
    def labels(self) -> Tensor:
        return torch.tensor([photo.label for photo in self.photographs])[self.groups]

    @property
    def groups(self) -> Tensor:
        """The photograph index of each patch, as int64. Patches in one group share pixels."""
        return torch.repeat_interleave(torch.tensor(self._counts))

    def _photograph(self, number: int) -> images.Bytes:
        """Return a decoded photograph of shape (height, width, channels), through an LRU cache."""
        if number in self._cache:
            self._cache.move_to_end(number)
            return self._cache[number]
        photo = self.photographs[number]
        pixels = self._decode_cached(photo) if self._uses_disk else self._decode(photo)
        self._cache[number] = pixels
        self._cache_bytes += pixels.nbytes
        while self._cache_bytes > CACHE_BYTES_MAX and len(self._cache) > 1:
            self._cache_bytes -= self._cache.popitem(last=False)[1].nbytes
        return pixels

    def _decode_cached(self, photo: Photograph) -> images.Bytes:
        """Decode through the disk cache if there is room, since decoding is the slowest step."""
        shape = (photo.height, photo.width, self.grid.channels)
        with files.reading(photo.file):
            stat = photo.file.stat()
        name = images.cache_key(str(photo.file.resolve()), stat.st_size, stat.st_mtime_ns, shape, "as seen")
        file = files.cache() / "textures-decoded" / f"{name}.npy"
        pixels = images.load_cached(file, shape)
        if pixels is None:
            pixels = self._decode(photo)
            with suppress(OSError):
                file.parent.mkdir(parents=True, exist_ok=True)
                if images.fits_on_disk(file.parent, shape):
                    images.write_cached(file, shape, (pixels,))
        return pixels

    def _decode(self, photo: Photograph) -> images.Bytes:
        content = files.read(photo.file, bytes_max=FILE_BYTES_MAX)
        with files.reading(photo.file):
            pixels = decode(content, self.grid.channels)
            if pixels.shape[:2] != (photo.height, photo.width):
                raise ValueError("it changed while it was in use")
        return pixels


def _equalised(planes: images.Bytes) -> images.Bytes:
    """Normalise a patch's mean and standard deviation. A flat patch stays flat."""
    scale = TARGET_STD / max(float(planes.std(dtype=np.float64)), 1.0)
    levels = (planes - np.float32(planes.mean())) * np.float32(scale) + np.float32(TARGET_MEAN)
    return np.asarray(levels.clip(0, 255).round(), np.uint8)


def find() -> Path:
    """Return the folder with one subfolder per class. Raises ConfigError if there is none."""
    for folder in files.folders("textures"):
        if len(images.class_folders(folder)) >= 2:
            return folder
    raise ConfigError(
        "cannot find any photographs of textures",
        "create a folder `textures` with one subfolder per class, and pass its parent with --data or "
        f"{VARIABLE}; one suitable data set, for research only, is the Describable "
        "Textures Dataset, https://www.robots.ox.ac.uk/~vgg/data/dtd",
    )


def class_names(folder: Path) -> list[str]:
    return [files.portable_name(path) for path in images.class_folders(folder)]


def read(folder: Path, split: str, grid: PatchGrid) -> Patches:
    """Return the patches of `train` or `test`. Photographs are decoded on first use.

    Raises:
        ConfigError: a file is damaged or too small, or there are fewer than two classes.
    """
    grid.check()
    classes = images.class_folders(folder)
    if len(classes) < 2:
        raise ConfigError(f"{folder} needs at least two folders of photographs", "use one folder per class")
    chosen = []
    for label, name in enumerate(classes):
        paths = images.image_files(name)
        tests = max(1, round(TEST_SHARE * len(paths))) if len(paths) > 1 else 0
        part = paths[len(paths) - tests :] if split == "test" else paths[: len(paths) - tests]
        chosen += [_read_header(file, label, grid) for file in part]
    return Patches(chosen, grid, tuple(map(files.portable_name, classes)))


def _read_header(file: Path, label: int, grid: PatchGrid) -> Photograph:
    with files.reading(file):
        if file.stat().st_size > FILE_BYTES_MAX:
            raise files.UnusableFileError(f"it holds more than {FILE_BYTES_MAX} bytes", "make it smaller")
        width, height = size_of(file)
        if min(width, height) < grid.size:
            raise ConfigError(
                f"{file} has {width} x {height} pixels, too few for a patch of {grid.size}",
                "choose smaller patches, or remove the file",
            )
    return Photograph(file, label, width, height)


@dataclass(frozen=True, kw_only=True)
class Config(ImageConfig):
    """Settings of the patches.

    classes: maximum number of class folders; the Describable Textures Dataset has 47.
    size: side of a patch, in pixels; the reference data uses 256.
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


def spec(cfg: Config) -> ImageSpec:
    mean, deviation = (IMAGENET_MEAN, IMAGENET_STD) if cfg.colours else GREY
    if cfg.contrast:
        mean = (TARGET_MEAN / 255,) * len(mean)
        deviation = (TARGET_STD / 255,) * len(mean)
    return ImageSpec(cfg.size, cfg.classes, lambda: names(cfg), mean, deviation)


def names(cfg: Config) -> Sequence[str]:
    found = class_names(find())
    if len(found) > cfg.classes:
        raise ConfigError(
            f"found {len(found)} classes of textures, more than {cfg.classes}",
            f"set `classes` to {len(found)}",
        )
    return found


def data(cfg: Config, split: str) -> Patches:
    names(cfg)
    return read(find(), split, _grid(cfg))


def _grid(cfg: Config) -> PatchGrid:
    channels = 3 if cfg.colours else 1
    return PatchGrid(cfg.size, cfg.overlap, turns=cfg.turns, channels=channels, contrast=cfg.contrast)


def sample(net: nn.Module, cfg: Any, prompt: str) -> str:
    """Classify a photograph by averaging the predictions for its patches."""
    if not prompt:
        raise ConfigError("no photograph was given", "give the path of an image file")
    file = parse_path(prompt)
    with files.reading(file):
        width, height = size_of(file)
    whole = Patches([Photograph(file, 0, width, height)], replace(_grid(cfg), overlap=0, turns=1))
    if not len(whole):
        raise ConfigError(f"{file} is smaller than a patch of {cfg.size} pixels", "choose another photograph")
    patches, _ = whole.batch_at(torch.arange(min(len(whole), PATCHES_MAX)))
    return format_predictions(class_probabilities(net, spec(cfg), patches).mean(0), names(cfg))


task = replace(image_task("textures", spec, data, Config), sample=sample)
