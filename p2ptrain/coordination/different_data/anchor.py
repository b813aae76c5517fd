"""Keeps the model from forgetting the data of members that are away.

Their data cannot be trained on, but the weights that they left behind stand for it. So the members that are
here are drawn back to those weights, the *anchor*. The pull weakens with the steps since then: a visit of any
length keeps the same share of its way, and a member that never returns holds nobody back for good.
"""

from p2ptrain.coordination.bookkeeping import copy_to
from p2ptrain.coordination.contract import Context
from p2ptrain.protocol.effects import Combine, Effect
from p2ptrain.protocol.types import ANCHOR, OWN, PeerId

STRENGTH = 1.5
"""Steps in one direction keep 1 / (1 + this * the share of the data that is away) of their way (measured)."""

FIRST_STEPS = 10
GROWTH = 1.1
"""A pull reads all weights, so one comes only when the steps since the anchor have grown by this factor."""


class Anchor:
    def __init__(self) -> None:
        self.drop()

    def drop(self) -> None:
        """Forget the anchor, because the weights have been replaced."""
        self._away: list[PeerId] = []
        self._set_at = self._pulled_after = 0

    def pull(self, ctx: Context, step: int) -> list[Effect]:
        """Return what to do before the next steps."""
        away = sorted(peer for peer in ctx.scores.others if not ctx.is_working(peer))
        if away != self._away:
            self._away = away
            self._set_at = step
            self._pulled_after = FIRST_STEPS
            return [copy_to("anchor", ANCHOR, OWN)] if away else []
        steps = FIRST_STEPS + step - self._set_at
        if not away or steps < GROWTH * self._pulled_after:
            return []
        weights = ctx.scores.weights()
        share_away = sum(weights[peer] for peer in away) / sum(weights.values())
        kept = (self._pulled_after / steps) ** (STRENGTH * share_away)
        self._pulled_after = steps
        return [Combine("anchor", OWN, ((kept, OWN), (1 - kept, ANCHOR)), quiet=True)]
