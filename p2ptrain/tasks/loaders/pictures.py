"""Random images for benchmarks."""

from functools import cached_property

import torch
from torch import Tensor
from torch.utils.data import Dataset

from p2ptrain.protocol.limits import MIB

IMAGENET = {"train": 1_281_167, "test": 50_000}
"""The number of images in the 2012 ImageNet challenge."""

BLOCK_BYTES = 16 * MIB

STEP_BYTES = 4093
"""The offset between images: a prime, so that no two look alike. About 4,000 fit in the block."""


class Noise(Dataset[tuple[Tensor, int]]):
    """Random uint8 images of shape (3, size, size) with round-robin labels, identical on every computer.

    Each image is a view into one block of random bytes, so a million take no more memory than one.
    """

    def __init__(self, count: int, size: int = 224, classes: int = 1000, seed: int = 0) -> None:
        self._count = count
        self._classes = classes
        bytes_each = 3 * size * size
        total = max(BLOCK_BYTES, 2 * bytes_each)
        generator = torch.Generator().manual_seed(seed)
        block = torch.randint(0, 256, (total,), dtype=torch.uint8, generator=generator)
        different = (total - bytes_each) // STEP_BYTES + 1
        self._windows = block.as_strided((different, 3, size, size), (STEP_BYTES, size * size, size, 1))

    def __len__(self) -> int:
        return self._count

    def __getitem__(self, index: int) -> tuple[Tensor, int]:
        if not 0 <= index < self._count:
            raise IndexError(f"there are {self._count} images")
        return self._windows[index % len(self._windows)], index % self._classes

    def batch_at(self, indices: Tensor) -> tuple[Tensor, Tensor]:
        """Return uint8 images (count, 3, size, size) and int64 labels (count,)."""
        return self._windows[indices % len(self._windows)], indices % self._classes

    @cached_property
    def labels(self) -> Tensor:
        return torch.arange(self._count) % self._classes
