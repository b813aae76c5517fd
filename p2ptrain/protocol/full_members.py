"""Tells the members that a run was planned for from much slower ones."""

from collections.abc import Sequence

SLOW = 0.25
"""A member is slow below this share of the planned examples. A GPU at half duty is not (guess)."""


def full_members(examples: Sequence[int], planned: int) -> list[int]:
    """Return the indices of the members whose medians stand for a round.

    Those are all of them, unless the slow ones are half or more, beside some that are not. Examples are
    claims, so a member gains no more say by claiming more than the plan.
    """
    full = [at for at, count in enumerate(examples) if count >= SLOW * planned]
    if 0 < 2 * len(full) <= len(examples):
        return full
    return list(range(len(examples)))
