"""Clips a gradient, and estimates its noise."""

from math import isfinite

import torch
from torch import Tensor

SAMPLE = 1 << 13
"""Roughly how many gradient values are sampled to estimate noise, whatever the model's size."""

EPSILON = 1e-6
"""Avoids division by zero when clipping, as in torch."""


class GradientSignal:
    """Estimates the share of a gradient's squared norm that is not noise.

    Consecutive batches share only the true gradient, so their correlation is that share. It needs no extra
    pass (the differenced estimator of Pollux, Qiao 2021, arXiv 2008.12260).
    """

    def __init__(self) -> None:
        self._last: Tensor | None = None
        self._sums: Tensor | None = None

    def see(self, gradient: Tensor) -> None:
        """Record a step's flat gradient without synchronising with the device."""
        sample = gradient[:: len(gradient) // SAMPLE | 1].clone()  # an odd stride crosses a matrix's columns
        if self._last is not None and self._last.shape == sample.shape:
            products = torch.stack([sample @ self._last, sample @ sample])
            self._sums = products if self._sums is None else self._sums + products
        self._last = sample

    def pop_share(self) -> float | None:
        """Return the correlation since the last call, from -1 to 1; None if nothing usable was seen."""
        sums, self._sums = self._sums, None
        shared, whole = (0.0, 0.0) if sums is None else sums.tolist()
        return max(-1.0, min(1.0, shared / whole)) if whole > 0 and isfinite(shared + whole) else None


def clip(gradient: Tensor, max_norm: float) -> None:
    """Clip a gradient's L2 norm in place, like `clip_grad_norm_` (Pascanu 2013), without synchronising."""
    gradient.mul_(clipping_factor(gradient, max_norm))


def clipping_factor(gradient: Tensor, max_norm: float) -> Tensor:
    length: Tensor = torch.linalg.vector_norm(gradient)
    return (max_norm / (length + EPSILON)).clamp(max=1.0)
