"""Makes and tests the mean of a slice. Nothing here has state, so anyone with the pieces can repeat it."""

from collections.abc import Sequence
from typing import NamedTuple

from p2ptrain.protocol.errors import WeightsError
from p2ptrain.trainer.shared import rule
from p2ptrain.trainer.shared.rule import Values

SLACK = 1.02
"""A mean may be this much further from the exact one than a local encoding is. Sums round differently."""

NORM_MAX, CHANCE = 3.0, 3.0
"""An honest mean is no longer than a member's own update and points along it. The latter is tested only
where it would show by this many standard deviations."""


class Mean(NamedTuple):
    """values: None if no piece is valid. used, invalid: the indices of such pieces."""

    values: Values | None
    used: tuple[int, ...]
    invalid: tuple[int, ...]


def mean_of(parts: Sequence[tuple[int, bytes]], count: int) -> Mean:
    """Combine (examples, piece) pairs for a slice of `count` values."""
    updates = {}
    for at, (_, piece) in enumerate(parts):
        if (update := valid(piece, count)) is not None:
            updates[at] = update
    invalid = tuple(at for at in range(len(parts)) if at not in updates)
    if not updates:
        return Mean(None, (), invalid)
    values, used = rule.robust_mean(list(updates.values()), [parts[at][0] for at in updates])
    return Mean(values, tuple(at for at, is_used in zip(updates, used, strict=True) if is_used), invalid)


def valid(piece: bytes, count: int) -> Values | None:
    try:
        return rule.decode(piece, count)
    except WeightsError:
        return None


def encodes(claimed: bytes, exact: Values | None) -> bool:
    """Return whether a piece is as close to the exact mean as two bits allow."""
    if exact is None or (values := valid(claimed, len(exact))) is None:
        return False
    own = rule.decode(rule.two_bits(exact), len(exact))
    return rule.norm(values - exact) <= SLACK * rule.norm(own - exact) + 2**-7 * rule.norm(exact)


def is_plausible(mean: Values, own: Values | None, usual_rms: float, cosine: float) -> bool:
    """Return whether a mean looks honest beside this member's update and earlier means; 0 if none."""
    usual = max(usual_rms * len(mean) ** 0.5, 0.0 if own is None else rule.norm(own))
    if usual and rule.norm(mean) > NORM_MAX * usual:
        return False
    if own is None or not own.any() or cosine * len(mean) ** 0.5 < CHANCE:
        return True
    return rule.cosine(mean, own) >= cosine / 2
