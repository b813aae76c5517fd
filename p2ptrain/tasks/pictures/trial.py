"""Finds out how a head does on pictures that it lacks, so that its percentages can be made true.

A member holds out each fifth of its training pictures in turn, and solves a head from the others. What it
finds goes into its summary. So all members get the same head from the summaries alone, with no second visit.
"""

import torch
from torch import Tensor
from torch.nn.functional import cross_entropy

from p2ptrain.tasks.pictures.solving import FACTORS, Pooled
from p2ptrain.tasks.pictures.summary import LOSS_MAX, Summary, Sums

FOLDS = 5

PICTURES_MAX = 2000
"""A trial needs its features in memory. More would hardly change its findings."""


def with_trial(summary: Summary, features: Tensor, labels: Tensor, groups: Tensor) -> Summary:
    """Add the findings on some of a summary's pictures. Those of one group are held out together."""
    is_used = features.isfinite().all(1) & torch.isin(labels, summary.labels)
    features, groups = features[is_used], groups[is_used]
    labels = torch.unique(labels[is_used], return_inverse=True)[1]
    folds = folds_of(labels, groups)
    if not (is_tried := folds >= 0).any():
        return summary
    found = [_held_out(features, labels, folds == fold) for fold in torch.unique(folds[is_tried])]
    losses, likeness = map(torch.cat, zip(*found, strict=True))
    return summary._replace(
        losses=losses.mean(0).float(),
        likeness=torch.stack([likeness.mean(), likeness.square().mean()]).float(),
        tried=torch.tensor(len(torch.unique(groups[is_tried])), dtype=torch.int32),
    )


def folds_of(labels: Tensor, groups: Tensor) -> Tensor:
    """Return when each picture is held out; -1 if its class has no other group.

    A fold is a stretch of its class, since neighbouring files are often alike without being a burst.
    """
    folds = torch.full_like(labels, -1)
    for label in torch.unique(labels):
        distinct, places = torch.unique(groups[labels == label], return_inverse=True)
        if len(distinct) > 1:
            folds[labels == label] = (places * FOLDS // len(distinct) + label) % FOLDS
    return folds


def summary_of(features: Tensor, labels: Tensor, classes: int) -> Summary:
    """Summarise at least one picture. Even the smallest class is in it, so it must not be sent."""
    sums = Sums(classes, features.shape[1])
    for first in range(0, len(labels), PICTURES_MAX):
        sums.add(features[first : first + PICTURES_MAX].double(), labels[first : first + PICTURES_MAX])
    found = sums.summary(1)
    assert found is not None
    return found


def _held_out(features: Tensor, labels: Tensor, is_held: Tensor) -> tuple[Tensor, Tensor]:
    """Return the held-out pictures' losses, of shape (pictures, temperatures), and their likeness."""
    shape = int(labels.max()) + 1, features.shape[1]
    pooled = Pooled(*shape)
    pooled.add(summary_of(features[~is_held], labels[~is_held], shape[0]))
    head = pooled.head(is_fitted=True)
    scores = features[is_held] @ head.weight.double().T + head.bias
    losses = [cross_entropy(scores / one, labels[is_held], reduction="none") for one in FACTORS]
    return torch.stack(losses, 1).clamp(0, LOSS_MAX), head.known.likeness(features[is_held])
