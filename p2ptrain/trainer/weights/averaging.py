"""Rules that combine several vectors into one. To add a rule, write a function and list it in `RULES`."""

import math
from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import WeightsError

TRIM = 0.25
"""The share trimmed at each end (guess)."""

SORT_CHUNK = 1 << 24
"""Values sorted at a time (64 MiB)."""

UNWEIGHTED = ("median", "trimmed_mean", "centered_clip", "krum")
"""Rules that cannot weight their vectors."""

TERMS = {"adam_moment": 2, "yogi_moment": 2, "adaptive_step": 3}
"""The number of terms of rules whose terms are positional."""

Rule = Callable[[Sequence[float], Sequence[Tensor]], Tensor]
"""Takes one coefficient per vector and returns a new vector, leaving its inputs unchanged."""


def weighted_sum(coefficients: Sequence[float], vectors: Sequence[Tensor]) -> Tensor:
    """Return sum(coefficient * vector), added up in the order given."""
    total = torch.zeros_like(vectors[0])
    for coefficient, vector in zip(coefficients, vectors, strict=True):
        total.add_(vector, alpha=coefficient)
    return total


def median(coefficients: Sequence[float], vectors: Sequence[Tensor]) -> Tensor:
    """Return the coordinate-wise median, averaging the middle two for an even count.

    It resists a minority of outliers, but not a small shift by many vectors.
    """
    return _mean_of_middle(vectors, (len(vectors) - 1) // 2)


def trimmed_mean(coefficients: Sequence[float], vectors: Sequence[Tensor]) -> Tensor:
    """Return the mean of each coordinate without the lowest and the highest quarter (Yin 2018)."""
    return _mean_of_middle(vectors, int(TRIM * len(vectors)))


def centered_clip(coefficients: Sequence[float], vectors: Sequence[Tensor]) -> Tensor:
    """Move the first vector towards the others, clipping each difference to the median distance r.

    x = w + sum(clip(v - w, r)) / (others + 1), so a Byzantine peer moves it by at most r / (others + 1). See
    Karimireddy 2021, and 2202.01545 for centring on the local weights.
    """
    own, others = vectors[0], vectors[1:]
    if not others:
        return own.clone()
    deltas = [other - own for other in others]
    distances = torch.stack([torch.linalg.vector_norm(delta) for delta in deltas])
    radius = torch.quantile(distances, 0.5)
    shares = torch.where(distances > radius, radius / distances, torch.ones_like(distances))
    return weighted_sum([1.0, *(shares / len(vectors)).tolist()], [own, *deltas])


def krum(coefficients: Sequence[float], vectors: Sequence[Tensor]) -> Tensor:
    """Return the vector with the smallest sum of squared distances to its nearest neighbours.

    Of n vectors, f = (n - 3) // 2 may be Byzantine, and max(1, n - f - 2) neighbours count (Blanchard 2017).
    """
    count = len(vectors)
    if count == 1:
        return vectors[0].clone()
    squares = torch.tensor([[float((a - b).square().sum()) for b in vectors] for a in vectors])
    near = max(1, count - max(0, (count - 3) // 2) - 2)
    scores = squares.sort(dim=1).values[:, 1 : 1 + near].sum(dim=1)
    return vectors[int(scores.argmin())].clone()


def adam_moment(coefficients: Sequence[float], vectors: Sequence[Tensor]) -> Tensor:
    """Update the second moment v with a delta d: c0 * v + c1 * d^2 (Kingma 2015; FedAdam, Reddi 2021).

    The vectors are (v, d), with v initially zero. The coefficients are usually (0.99, 0.01).
    """
    (keep, share), (moment, delta) = coefficients, vectors
    return moment.mul(keep).addcmul_(delta, delta, value=share)


def yogi_moment(coefficients: Sequence[float], vectors: Sequence[Tensor]) -> Tensor:
    """Like `adam_moment`, but slower to forget: v - c1 * d^2 * sign(v - d^2) (FedYogi, Reddi 2021)."""
    moment, square = vectors[0], vectors[1].square()
    signs = torch.sign(moment - square)
    return moment.addcmul(square, signs, value=-coefficients[1])


def adaptive_step(coefficients: Sequence[float], vectors: Sequence[Tensor]) -> Tensor:
    """Return G + eta * m / (sqrt(v) + tau) (Reddi 2021).

    The vectors are the weights G and the moments m and v. The coefficients are (1, eta, tau), with tau > 0.
    Buffers keep their values from G, so average them separately.
    """
    scale, rate, least = coefficients
    weights, delta, moment = vectors
    return weights.mul(scale).addcdiv_(delta, moment.clamp(min=0).sqrt_().add_(least), value=rate)


def _mean_of_middle(vectors: Sequence[Tensor], cut: int) -> Tensor:
    """Average each coordinate without its `cut` lowest and highest values, in chunks to save memory."""
    count, width = len(vectors), max(1, SORT_CHUNK // len(vectors))
    pieces = (
        torch.stack([vector[begin : begin + width] for vector in vectors]).sort(dim=0).values
        for begin in range(0, len(vectors[0]), width)
    )
    return torch.cat([piece[cut : count - cut].mean(dim=0) for piece in pieces])


RULES: dict[str, Rule] = {
    "weighted_sum": weighted_sum,
    "median": median,
    "trimmed_mean": trimmed_mean,
    "centered_clip": centered_clip,
    "krum": krum,
    "adam_moment": adam_moment,
    "yogi_moment": yogi_moment,
    "adaptive_step": adaptive_step,
}


def combine(
    rule: str, coefficients: Sequence[float], vectors: Sequence[Tensor], trained: int | None = None
) -> Tensor:
    """Apply one of `RULES` to vectors of the same shape.

    The first `trained` values are parameters. The rest are statistics, which are clamped to the range of the
    inputs when extrapolating.

    Raises:
        WeightsError: the rule is unknown, or its vectors or coefficients are invalid.
    """
    if rule not in RULES:
        raise WeightsError(f"there is no rule `{rule}`", f"choose from: {', '.join(RULES)}")
    if not vectors:
        raise WeightsError("there is nothing to combine")
    if not all(abs(coefficient) <= limits.ABSOLUTE_NUMBER_MAX for coefficient in coefficients):
        raise WeightsError(f"weights cannot be multiplied by {max(coefficients, key=abs)}")
    if rule in UNWEIGHTED and len(set(coefficients)) > 1:
        raise WeightsError(f"`{rule}` weights all vectors equally", "give all of them the same coefficient")
    if len(vectors) != TERMS.get(rule, len(vectors)):
        raise WeightsError(f"`{rule}` takes {TERMS[rule]} terms, not {len(vectors)}")
    if rule == "adaptive_step" and not coefficients[2] > 0:
        raise WeightsError(f"`{rule}` could divide by zero", "make the last coefficient positive")
    combined = RULES[rule](coefficients, vectors)
    if trained is not None and rule == "adaptive_step":
        combined[trained:] = vectors[0][trained:]
    if trained is not None and _extrapolates(coefficients):
        statistics = torch.stack([vector[trained:] for vector in vectors])
        combined[trained:].clamp_(statistics.amin(dim=0), statistics.amax(dim=0))
    return combined


def _extrapolates(coefficients: Sequence[float]) -> bool:
    """Return whether weights are extrapolated, which could make a variance negative.

    Coefficients that do not sum to one produce a delta, whose statistics may take any value.
    """
    return min(coefficients) < 0 and math.isclose(sum(coefficients), 1, abs_tol=1e-6)
