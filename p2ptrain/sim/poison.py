import math
from enum import StrEnum
from typing import NamedTuple

SHIFT = 0.1


class Poison(StrEnum):
    """How a liar changes its weights before offering them."""

    FLIP = "flip"
    CLAIM = "claim"
    NAN = "nan"
    SCALE = "scale"
    SHIFT = "shift"
    ZEROS = "zeros"
    MINUS = "minus"
    NOISE = "noise"
    ALIE = "alie"


class Distortion(NamedTuple):
    """weights <- factor * weights + shift * rms(weights) * (+1, -1, +1 ...) + noise * N(0, 1)."""

    factor: float
    shift: float = 0.0
    noise: float = 0.0


CHANGES = {
    Poison.FLIP: Distortion(-4.0),  # reversed and amplified
    Poison.CLAIM: Distortion(1.0),  # honest weights with a false loss
    Poison.NAN: Distortion(math.nan),
    Poison.SCALE: Distortion(100.0),
    Poison.SHIFT: Distortion(1.0, SHIFT),  # a small bias, the same for all liars
    Poison.ZEROS: Distortion(0.0),
    Poison.MINUS: Distortion(-1.0),  # cancels the other peers' weights in an average
    Poison.NOISE: Distortion(1.0, noise=1.0),
    Poison.ALIE: Distortion(1.0),  # honest until it has seen other peers' weights
}

ALIE_DEVIATIONS = 1.5
"""The attack "A little is enough" (Baruch 2019) sends mean - 1.5 standard deviations of recent downloads."""

SEEN_MAX = 4
"""The number of downloads that it uses (guess)."""

MIXED = (Poison.FLIP, Poison.CLAIM, Poison.NAN)
"""The `mixed` attack assigns these to the liars in rotation."""


def poison_of(attack: str, number: int) -> Poison:
    """Return the n-th liar's poison. Raises ValueError for an unknown attack."""
    return MIXED[number % len(MIXED)] if attack == "mixed" else Poison(attack)
