"""Tests a peer's claimed loss against the one measured here."""

import math

BROKEN = (3.0, 1.0)
"""A loss limit as (factor, offset) of the best local loss. Weights above it are a lie (measured)."""

TOLERANCE = 0.1
"""The share by which a claimed loss may be wrong, or a round's weights worse."""


def claim_limit(claimed: float, tolerance: float, error: float) -> float:
    """Return the highest local loss that is consistent with an honest claim.

    Args:
        claimed: the loss that the author reported.
        tolerance: the relative error allowed.
        error: the standard error of the local evaluation.
    """
    return claimed + tolerance * abs(claimed) + 3 * error + 1e-3


def is_acceptable(loss: float, error: float, claimed: float, known: float, tolerance: float) -> bool:
    """Return whether weights are as good as claimed, or no worse than a `known` loss."""
    limits = (claim_limit(one, tolerance, error) for one in (claimed, known) if math.isfinite(one))
    return math.isfinite(loss) and loss <= max(limits, default=-math.inf)


def is_within(now: float, best: float, limit: tuple[float, float]) -> bool:
    """Return whether a loss is finite and within a limit of the best, if that is known."""
    most = limit[0] * abs(best) + limit[1] if math.isfinite(best) else math.inf
    return math.isfinite(now) and now <= most
