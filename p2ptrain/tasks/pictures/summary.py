"""One member's summary of its features: how it is made, written and read.

A summary has the mean of each class, and the scatter around those means. The whole scatter would show
exactly which pictures were used, so only its strongest directions are kept, and the diagonal of the rest.
Any finite numbers in that form describe a scatter that is positive semidefinite.

The file is safetensors, with the fields of `Summary` that are not None.
"""

import math
from typing import NamedTuple

import safetensors
import safetensors.torch
import torch
from torch import Tensor

from p2ptrain.protocol.errors import WeightsError
from p2ptrain.tasks.pictures.about import DIRECTIONS_MAX

PICTURES_PER_DIRECTION = 16
"""With this many, the head is as accurate as with the whole scatter (measured on CIFAR-10)."""

STEPS = 25
"""A trial measures its loss at so many temperatures."""

LOSS_MAX = math.log(1000)
"""One picture counts for no more, as its label may be wrong."""


class Summary(NamedTuple):
    """The scatter is `directions.T @ directions + diag(rest)`, for each picture.

    labels, counts: the classes in rising order, and their pictures; int32 of shape (classes,).
    means, directions, rest: float32 of the shapes (classes, features), (rank, features) and (features,).

    From the second edition on, it also has what `trial.py` has found, unless no picture could be held out:

    losses: the mean loss at each temperature; float32 of shape (`STEPS`,).
    likeness: the mean and the mean square of the cosine to the nearest class; float32 of shape (2,).
    tried: how many pictures or bursts those figures rest on; int32 of shape ().
    """

    labels: Tensor
    counts: Tensor
    means: Tensor
    directions: Tensor
    rest: Tensor
    losses: Tensor | None = None
    likeness: Tensor | None = None
    tried: Tensor | None = None

    def encode(self) -> bytes:
        given = {name: one.contiguous() for name, one in self._asdict().items() if one is not None}
        return safetensors.torch.save(given)


class Sums:
    """Adds up features batch by batch, so that memory does not grow with the pictures."""

    def __init__(self, classes: int, features: int) -> None:
        self._counts = torch.zeros(classes, dtype=torch.int64)
        self._totals = torch.zeros(classes, features, dtype=torch.float64)
        self._products = torch.zeros(features, features, dtype=torch.float64)

    def add(self, features: Tensor, labels: Tensor) -> None:
        """Add float64 of shape (n, features). A picture whose features are not finite is left out."""
        is_finite = features.isfinite().all(1)
        features, labels = features[is_finite], labels[is_finite]
        self._counts += labels.bincount(minlength=len(self._counts))
        self._totals.index_add_(0, labels, features)
        self._products.addmm_(features.T, features)

    def summary(self, class_min: int) -> Summary | None:
        """Summarise the classes that have at least `class_min` pictures; None if there is none."""
        labels = (self._counts >= class_min).nonzero()[:, 0]
        if not len(labels):
            return None
        means = self._totals / self._counts.clamp(min=1)[:, None]
        pictures = int(self._counts[labels].sum())
        scatter = (self._products - self._totals.T @ means) / pictures
        rank = min(DIRECTIONS_MAX, pictures // PICTURES_PER_DIRECTION, len(scatter))
        values, vectors = (one[..., len(scatter) - rank :] for one in torch.linalg.eigh(scatter))
        directions = (vectors * values.clamp(min=0).sqrt()).T
        rest = (scatter.diag() - directions.square().sum(0)).clamp(min=0)
        counts = self._counts[labels]
        return Summary(labels.int(), counts.int(), means[labels].float(), directions.float(), rest.float())


def decode(data: bytes, classes: int, features: int) -> Summary:
    """Read a member's summary for a head of this shape. Raises WeightsError, with the end of a sentence."""
    try:
        summary = Summary(**safetensors.torch.load(data))
    except safetensors.SafetensorError, TypeError, KeyError, ValueError, RuntimeError:
        raise WeightsError("cannot be read") from None
    labels, counts, means, directions, rest = basics = summary[:5]
    rows, rank = labels.numel(), directions.numel() // features
    shapes = [(rows,), (rows,), (rows, features), (rank, features), (features,)]
    kinds = [torch.int32] * 2 + [torch.float32] * 3
    if [one.shape for one in basics] != shapes or [one.dtype for one in basics] != kinds:
        raise WeightsError("is for another model")
    if not rows or labels.min() < 0 or labels.max() >= classes or (labels.diff() <= 0).any():
        raise WeightsError("has classes that the model lacks")
    if not all(one.isfinite().all() for one in (means, directions, rest)):
        raise WeightsError("has numbers that are not finite")
    if counts.min() < 1 or rest.min() < 0 or rank > DIRECTIONS_MAX or not _has_possible_trial(summary):
        raise WeightsError("cannot be of any pictures")
    return summary


def _has_possible_trial(summary: Summary) -> bool:
    losses, likeness, tried = summary[5:]
    if losses is None or likeness is None or tried is None:
        return losses is likeness is tried
    forms = [(one.shape, one.dtype) for one in (losses, likeness, tried)]
    if forms != [((STEPS,), torch.float32), ((2,), torch.float32), ((), torch.int32)]:
        return False
    rounding = 1.001
    are_in_range = ((losses >= 0) & (losses <= rounding * LOSS_MAX)).all() and (
        likeness.abs() <= rounding
    ).all()
    return bool(are_in_range and 1 <= tried <= summary.counts.sum())
