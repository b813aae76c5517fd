"""Robust mixing: decides which peers' weights to accept and how far they may move the local ones.

A single test of a mixture misses a fifth of the attacks. A running average of its effect finds most, and
costs honest peers almost nothing. See decision 0007 for the alternatives.
"""

import math
from collections.abc import Sequence
from statistics import median_low, quantiles

from msgspec import Struct

from p2ptrain.coordination.bookkeeping import remember

PEERS_MAX = 256
"""Peers whose effect is remembered."""

DISTANCES_MAX = 16
"""Recent moves that define the typical length (guess)."""

DECAY = 0.6
"""Decay of the running averages."""

WORSE_MAX = 0.05
"""A peer is refused when mixing with it raises the loss by more than this share, on average."""

GOOD_MAX = 0.01
"""Up to this average share, a peer has a good record. Honest peers cause it by lagging a step (guess)."""

OWN_DATA_WORSE_MAX = 0.005
"""If members bring their own data, no single mixture may raise the loss by more than this share. Parts of one
text mostly lower it by 1 to 4 %, and different texts raise it by 5 % or more (measured)."""

WORST = 1.0
"""Caps a single effect, or a peer that diverged once would be refused for dozens of rounds (guess)."""

LENGTH_FACTOR = 2.0
"""Moves are clipped to this multiple of the upper quartile of recent moves (guess).

The first exchange of a round moves far and the rest little, so the median would clip the one that matters.
"""

WEIGHT_FACTOR = 4.0
"""A ring member's claimed weight is capped at this multiple of the median (guess)."""


def relative_change(before: float, after: float) -> float:
    """Return the change in a loss as a share of it, which stays finite near 0."""
    return (after - before) / (abs(before) + 0.05)


def is_harmless(before: float, after: float) -> bool:
    """Return whether a rise in loss is within what a partner may cause. NaN is not."""
    return relative_change(before, after) <= WORSE_MAX


def is_clearly_harmless(before: float, after: float, error: float) -> bool:
    """Return whether a mixture is two standard errors within the limit for own data. NaN is not."""
    return relative_change(before, after + 2 * error) <= OWN_DATA_WORSE_MAX


class RobustMixing(Struct):
    """The average effect of mixing with each peer, and the lengths of recent moves.

    effects: the relative change in loss by peer. It survives restarts and reconnects.
    """

    effects: dict[str, float] = {}
    distances: list[float] = []

    def accepts(self, peer: str, own: float, mixed: float) -> bool:
        """Record an evaluation, and return whether to mix in the peer's weights.

        Args:
            peer: its permanent id.
            own: the validation loss of the local weights.
            mixed: the loss of the mixture on the same examples.
        """
        if not (math.isfinite(own) and math.isfinite(mixed)):
            return False
        effect = min(relative_change(own, mixed), WORST)
        effect = DECAY * self.effects.get(peer, effect) + (1 - DECAY) * effect
        remember(self.effects, peer, effect, PEERS_MAX)
        return effect <= WORSE_MAX

    def knows(self, peer: str) -> bool:
        return peer in self.effects

    def has_good_record(self, peer: str) -> bool:
        """Return whether mixing with the peer has done no harm beyond measurement noise."""
        return self.effects.get(peer, math.inf) <= GOOD_MAX

    def is_usual(self, distance: float) -> bool:
        """Return whether a move is short enough not to be clipped."""
        return distance <= self._longest()

    def share(self, distance: float) -> float:
        """Record a move, and return the factor that clips it to about the typical length."""
        longest = self._longest()
        self.distances = [*self.distances[1 - DISTANCES_MAX :], distance]
        return longest / distance if distance > longest else 1.0

    def _longest(self) -> float:
        return LENGTH_FACTOR * quantiles(self.distances, n=4)[2] if len(self.distances) >= 3 else math.inf


def bounded(weights: Sequence[float]) -> list[float]:
    """Cap claimed averaging weights. Zeros stay zero and do not count towards the median."""
    counting = [weight for weight in weights if weight > 0]
    most = WEIGHT_FACTOR * median_low(counting) if counting else 0.0
    return [min(weight, most) for weight in weights]
