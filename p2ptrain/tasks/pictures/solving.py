"""Solves a linear head from the members' summaries, by linear discriminant analysis.

All classes count alike, whatever their size, so a class that one small member has is not outvoted. Compare
Fed3R (arXiv 2406.01116) and FedCOF (arXiv 2412.14326).

Summaries are claims. Their counts are capped, and one whose numbers are out of all proportion is refused.
Nothing here can tell false features of the usual size from true ones.
"""

import math
from collections.abc import Callable, Iterable
from statistics import median_low
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn.functional import normalize

from p2ptrain.protocol.errors import WeightsError
from p2ptrain.protocol.types import BlobId
from p2ptrain.tasks.pictures.summary import STEPS, Summary

SHRINKAGE = 0.5
"""The share of the scatter that is replaced by a sphere. From 0.3 to 0.7, accuracy hardly differs."""

TEMPERATURE = 4.0
"""Divides the scores in the first edition."""

USUAL_MULTIPLE, USUAL_WEIGHT, MODESTY = 1.25, 8.0, 16.0
"""See `_temperature`. A factor of two from the usual multiple must lower the trials' total loss by half the
second figure. Classes of as many pictures as the third raise the temperature by 41 %.

These and `DEVIATIONS` were chosen with three models, on flowers, DTD, ETH-80, Tiny ImageNet, CIFAR-10 and
Fashion-MNIST."""

FACTORS = torch.logspace(-3, 3, STEPS, base=2, dtype=torch.float64)
"""The multiples of the usual temperature that a trial measures."""

DEVIATIONS = 1.75
"""A picture is of no class if its likeness is this far below the trials' mean, as 5 % of the classes' are."""

TRIED_MIN, DEVIATION_MIN = 5, 0.01
"""Fewer pictures, or identical ones, say nothing about how much a class varies (guess)."""

COUNT_RATIO_MAX = 4
"""A member's class counts at most this many times the largest class of the median member."""

LENGTH_RATIO_MAX = 10.0
"""A member's features may be this many times as long as is usual. With ResNets, those of photos, drawings
and noise are at most twice as long as those of the made-up pictures (measured)."""

ABSENT = 20.0
"""A class without any pictures scores at least this far below the likeliest."""


class Known(NamedTuple):
    """The classes of which there are pictures, and their mean features.

    likeness_min: a picture with a lower `likeness` is of none of them.
    """

    labels: list[int]
    means: Tensor
    likeness_min: float

    def likeness(self, features: Tensor) -> Tensor:
        """Return each picture's cosine to the nearest class."""
        return (normalize(features) @ normalize(self.means).T).amax(1)


class Solution(NamedTuple):
    """A head as float32 of the shapes (classes, features) and (classes,), and why summaries are not in it."""

    weight: Tensor
    bias: Tensor
    refused: dict[BlobId, str]
    known: Known


def solve(
    blobs: Iterable[BlobId],
    read: Callable[[BlobId], Summary],
    classes: int,
    made_up: Tensor,
    *,
    is_fitted: bool = False,
) -> Solution:
    """Solve the head. Only one summary is in memory at a time.

    `read` raises WeightsError if a summary is invalid. `made_up` are the features of some pictures that every
    member has. They vote on the usual length like a member, and are its lower bound. So a member's only
    partner cannot set it.
    """
    refused, lengths, largest = dict[BlobId, str](), dict[BlobId, float](), dict[BlobId, int]()
    for blob in blobs:
        try:
            summary = read(blob)
        except WeightsError as error:
            refused[blob] = error.message
        else:
            lengths[blob], largest[blob] = length_of(summary), int(summary.counts.max())
    usual = float(made_up.norm(dim=1).mean())
    length_max = LENGTH_RATIO_MAX * max(usual, median_low([usual, *lengths.values()]))
    refused |= {blob: "has numbers that are far too large" for blob in lengths if lengths[blob] > length_max}
    used = [blob for blob in lengths if blob not in refused]
    count_max = COUNT_RATIO_MAX * median_low([largest[blob] for blob in used] or [1])
    pooled = Pooled(classes, made_up.shape[1], count_max)
    for blob in used:
        pooled.add(read(blob))
    return pooled.head(is_fitted=is_fitted)._replace(refused=refused)


def length_of(summary: Summary) -> float:
    """Return the root mean square length of the features in the class where it is greatest."""
    spread = summary.directions.double().square().sum() + summary.rest.double().sum()
    return float((summary.means.double().square().sum(1).max() + spread).sqrt())


class Pooled:
    """The sums of several summaries. A member's class counts as at most `count_max` pictures."""

    def __init__(self, classes: int, features: int, count_max: float = math.inf) -> None:
        self._count_max = count_max
        self._counts = torch.zeros(classes, dtype=torch.float64)
        self._totals = torch.zeros(classes, features, dtype=torch.float64)
        self._products = torch.zeros(features, features, dtype=torch.float64)
        self._losses = torch.zeros(STEPS, dtype=torch.float64)
        self._likeness = torch.zeros(2, dtype=torch.float64)
        self._tried = 0.0

    def add(self, summary: Summary) -> None:
        labels, capped = summary.labels.long(), summary.counts.double().clamp(max=self._count_max)
        means, directions = summary.means.double(), summary.directions.double()
        self._counts[labels] += capped
        self._totals[labels] += capped[:, None] * means
        self._products.addmm_(means.T, capped[:, None] * means)
        self._products.addmm_(directions.T, directions, alpha=float(capped.sum()))
        self._products.diagonal().add_(capped.sum() * summary.rest.double())
        if summary.losses is not None and summary.likeness is not None and summary.tried is not None:
            tried = min(float(summary.tried), float(capped.sum()))
            self._losses += tried * summary.losses.double()
            self._likeness += tried * summary.likeness.double()
            self._tried += tried

    def head(self, *, is_fitted: bool) -> Solution:
        """Solve the head. Unless it `is_fitted`, it is that of the first edition."""
        weight, bias = torch.zeros_like(self._totals), torch.zeros_like(self._counts)
        is_known = self._counts > 0
        counts, totals = self._counts[is_known], self._totals[is_known]
        means = totals / counts[:, None]
        if is_known.any():
            scatter = (self._products - totals.T @ means) / counts.sum()
            centre = means.mean(0)
            apart = means - centre
            shrunk = _shrunk(scatter, apart)
            directions = torch.linalg.solve(shrunk, apart.T).T
            temperature = self._temperature((directions * apart).sum(), counts) if is_fitted else TEMPERATURE
            weight[is_known] = directions / temperature
            offsets = -(weight[is_known] * apart).sum(1) / 2
            if is_fitted:
                offsets += _noise(shrunk, scatter, counts) / (2 * temperature)
            bias[is_known] = offsets - weight[is_known] @ centre
            bias[~is_known] = float(offsets.mean()) - ABSENT  # the mean score is alike for any picture
        known = Known(is_known.nonzero()[:, 0].tolist(), means, self._likeness_min())
        return Solution(weight.float(), bias.float(), {}, known)

    def _temperature(self, squared_distances: Tensor, counts: Tensor) -> float:
        """Return what divides the scores, so that their percentages are true.

        It is a multiple of the distance between the classes. The multiple that suits a member's own classes
        also suits those of all members, which a plain temperature does not (measured).
        """
        squared = float(squared_distances) / max(1, len(counts) - 1)
        modesty = 1 + MODESTY * float((1 / counts).mean())
        doubt = USUAL_WEIGHT * FACTORS.log2().square() / 2
        factor = float(FACTORS[(self._losses + doubt).argmin()])
        return factor * USUAL_MULTIPLE * math.sqrt(max(squared, 1e-6) * modesty)

    def _likeness_min(self) -> float:
        if self._tried < TRIED_MIN:
            return -math.inf
        mean, square = (self._likeness / self._tried).tolist()
        return float(mean - DEVIATIONS * max(math.sqrt(max(square - mean**2, 0)), DEVIATION_MIN))


def _shrunk(scatter: Tensor, apart: Tensor) -> Tensor:
    # Classes of identical pictures have no scatter, and would be infinitely far apart.
    sphere = max(float(scatter.diag().mean()), 1e-3 * float(apart.square().mean()), 1e-12)
    shrunk = (1 - SHRINKAGE) * scatter
    shrunk.diagonal().add_(SHRINKAGE * sphere)
    return shrunk


def _noise(shrunk: Tensor, scatter: Tensor, counts: Tensor) -> Tensor:
    """Return the squared distance that chance has put between each class's mean and its true one.

    It makes a class of few pictures seem further from every picture than it is.
    """
    # The scatter around the classes' own means is too small, by one picture in each class.
    unbiased = counts.sum() / (counts.sum() - len(counts)).clamp(min=1)
    noise: Tensor = unbiased * torch.linalg.solve(shrunk, scatter).trace() / counts
    return noise
