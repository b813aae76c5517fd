"""Remembers how well each member's updates agree with the others', over many rounds.

Honest updates are mostly noise, so one small slice cannot tell them from reversed or random ones. A few
cycles can. An aggregator leaves out whom it doubts, and goes on measuring, so a member can win trust back.
"""

from collections.abc import Mapping, Sequence
from statistics import median_high, median_low

from p2ptrain.protocol.types import PeerId, remember
from p2ptrain.strategies.diloco.messages import MEMBERS_MAX

ROUNDS = 48
"""The length of the memory."""

SHARE_MIN = 0.25
SIGNIFICANT = 4.0
"""A member is doubted below this share of the median agreement, if it is also this many standard errors below
the median."""

_GAPS = 4.0
"""And this many times as far below it as members usually are from it. Honest members differ for good, by
their batches and their data, and with enough rounds any such gap is significant."""


class Agreement:
    def __init__(self) -> None:
        self._means: dict[PeerId, tuple[float, int]] = {}

    def add(self, scores: Mapping[PeerId, float]) -> None:
        """Record a round. Scores are in standard deviations of what chance does to them."""
        for peer, score in scores.items():
            mean, count = self._means.get(peer, (0.0, 0))
            count = min(count + 1, ROUNDS)
            remember(self._means, peer, (mean + (score - mean) / count, count), 2 * MEMBERS_MAX)

    def doubted(self, peers: Sequence[PeerId]) -> list[PeerId]:
        """Return those to leave out of a mean, who are always a minority."""
        known = {peer: self._means[peer] for peer in peers if peer in self._means}
        if len(known) < 3:
            return []
        usual = median_high(mean for mean, _ in known.values())
        gap = median_low(abs(mean - usual) for mean, _ in known.values())
        found = [
            peer
            for peer, (mean, count) in known.items()
            if mean < SHARE_MIN * usual and usual - mean > max(SIGNIFICANT / count**0.5, _GAPS * gap)
        ]
        return found if usual > 0 and 2 * len(found) < len(peers) else []
