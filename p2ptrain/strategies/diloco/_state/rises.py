"""The shares by which a language model's validation loss must rise before anything is done about it."""

from p2ptrain.coordination._decline import CLEARLY

NOTICEABLE = CLEARLY / 8
"""Anything less counts as a steady loss."""

DOUBTFUL = CLEARLY / 2
"""A member whose own steps add this much stays out of the rounds: on probation, or after a failed trial."""

BEARABLE = CLEARLY * 3 / 4
"""Shared weights up to here are good enough to go on from. Sound steps heal such a rise within minutes
(`benchmarks/prototype/healing.py`), whereas the way back to a lower loss can cost hours."""

SPOILT = CLEARLY


def raised(loss: float, share: float) -> float:
    return loss + share * abs(loss)
