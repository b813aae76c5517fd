"""Gives some rows of a parameter a higher learning rate, which an optimiser's groups cannot."""

from collections.abc import Iterator
from contextlib import contextmanager

from torch import Tensor, nn


@contextmanager
def quickened(net: nn.Module) -> Iterator[None]:
    """Surround an optimiser's step. A model's `quick_rows()` returns views of weights, and factors."""
    found: list[tuple[Tensor, float]] = getattr(net, "quick_rows", list)()
    before = [rows.clone() for rows, _ in found]
    yield
    for (rows, factor), old in zip(found, before, strict=True):
        rows.lerp_(old, 1 - factor)
