"""Compares two sets of weights by what members have measured on their own data."""

import math
from collections.abc import Mapping
from statistics import fmean

from msgspec import Struct

from p2ptrain.coordination.decline import is_clearly_worse, is_ruined
from p2ptrain.protocol.inputs import Evaluated
from p2ptrain.protocol.types import PeerId


class Metrics(Struct, frozen=True, array_like=True):
    """A loss, with the accuracy if the task has one."""

    loss: float
    accuracy: float | None = None


PeerMetrics = dict[PeerId, Metrics]


def metrics_of(event: Evaluated, at: int = 0) -> Metrics:
    accuracy = event.accuracies[at]
    return Metrics(event.losses[at], accuracy if math.isfinite(accuracy) else None)


def mean(peer_metrics: PeerMetrics, weights: Mapping[PeerId, float]) -> Metrics:
    """Return the mean of at least one figure. A member without a weight counts 1."""
    shares = [weights.get(peer, 1.0) for peer in peer_metrics]
    loss = fmean([one.loss for one in peer_metrics.values()], shares)
    accuracies = [one.accuracy for one in peer_metrics.values() if one.accuracy is not None]
    return Metrics(loss, fmean(accuracies, shares) if len(accuracies) == len(peer_metrics) else None)


def filled(peer_metrics: PeerMetrics, other: PeerMetrics) -> PeerMetrics:
    """Add the members that have scored only the other weights, as if these knew nothing of their data.

    Such a member gets no example right, and has twice the loss (guess).
    """
    unknown = {
        peer: Metrics(one.loss + abs(one.loss), None if one.accuracy is None else 0.0)
        for peer, one in other.items()
    }
    return unknown | peer_metrics


def has_declined(new: Metrics, old: Metrics, *, is_text: bool) -> bool:
    return is_clearly_worse(new.loss, old.loss) and not _is_only_bolder(new, old, is_text=is_text)


def is_better(best: Metrics, last: Metrics, error: float, *, is_text: bool) -> bool:
    """Return whether the best weights are clearly better than the last, which were measured beside them.

    `error` is the standard error of the difference between the losses, or NaN.
    """
    if not math.isfinite(last.loss):
        return math.isfinite(best.loss)
    is_chance = last.loss - best.loss < 2 * error
    return has_declined(last, best, is_text=is_text) and not is_chance


def beats(new: Metrics, old: Metrics, *, is_text: bool) -> bool:
    """Return whether weights are better at all: by their loss, or by a classifier's accuracy."""
    if is_text or new.accuracy is None or old.accuracy is None or not math.isfinite(new.loss):
        return new.loss < old.loss
    return new.loss < old.loss or new.accuracy > old.accuracy


def is_spoilt(new: Metrics, old: Metrics, *, is_text: bool) -> bool:
    """Return whether a loss has risen far, and a classifier also gets clearly fewer examples right."""
    if new.accuracy is not None and old.accuracy is not None and not is_text:
        return is_ruined(new.loss, old.loss) and is_clearly_worse(-new.accuracy, -old.accuracy)
    return is_ruined(new.loss, old.loss)


def _is_only_bolder(new: Metrics, old: Metrics, *, is_text: bool) -> bool:
    """A classifier's loss rises with its confidence, even while it gets more examples right."""
    return not is_text and new.accuracy is not None and new.accuracy >= (old.accuracy or 0.0)
