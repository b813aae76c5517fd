"""Lets float32 matrices be their own bf16 copies for the length of a step.

A bf16 number is the upper half of a float32. So each row is rearranged in its own memory: first the lower
halves of its values, then the upper ones. The latter are a bf16 matrix whose rows lie twice as far apart,
which matrix products read as fast as any. Afterwards the rows are put together again, bit for bit.
"""

from collections.abc import Iterator
from contextlib import contextmanager

import torch
from torch import Tensor, nn

AT_ONCE = {"cpu": 1 << 16, "cuda": 1 << 22, "mps": 1 << 22}
"""Values that are rearranged together. They fit a device's cache."""

_HALF = 1 << 15
"""Added to a value's bits, it makes their upper half the nearest bf16."""


@contextmanager
def halved(matrices: list[nn.Parameter]) -> Iterator[None]:
    """Within the block these are bf16, and their gradients stay float32. No other view of them holds."""
    wholes = [one.data for one in matrices]
    # Nothing is allocated after this, so a full GPU cannot leave a matrix half done.
    spare = _spare_for(wholes)
    for matrix, whole in zip(matrices, wholes, strict=True):
        for rows, pairs, halves in _parts(whole, spare):
            torch.add(rows, _HALF, out=pairs)
            halves.copy_(_by_halves(pairs))
        matrix.data = whole.view(torch.bfloat16)[:, whole.shape[1] :]
        matrix.grad_dtype = torch.float32
    try:
        yield
    finally:
        for matrix, whole in zip(matrices, wholes, strict=True):
            for rows, pairs, halves in _parts(whole, spare):
                _by_halves(pairs).copy_(halves)
                torch.sub(pairs, _HALF, out=rows)
            matrix.data = whole


def _spare_for(wholes: list[Tensor]) -> Tensor:
    if not wholes:
        return torch.empty(0)
    count = min(AT_ONCE[wholes[0].device.type], max(one.numel() for one in wholes))
    return wholes[0].new_empty(max(count, *(one.shape[1] for one in wholes)), dtype=torch.int32)


def _parts(whole: Tensor, spare: Tensor) -> Iterator[tuple[Tensor, Tensor, Tensor]]:
    """Yield some rows as int32, spare memory of that shape, and the rows as int16 (rows, 2, columns)."""
    for rows in torch.split(whole.view(torch.int32), len(spare) // whole.shape[1]):
        yield rows, spare[: rows.numel()].view(rows.shape), rows.view(torch.int16).view(len(rows), 2, -1)


def _by_halves(pairs: Tensor) -> Tensor:
    return pairs.view(torch.int16).view(len(pairs), -1, 2).mT
