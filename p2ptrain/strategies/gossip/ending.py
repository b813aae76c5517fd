"""The end of a run: how long to wait for the others, and how often to average without training."""

from enum import StrEnum

from p2ptrain.coordination.contract import Context
from p2ptrain.coordination.stragglers import awaits_stragglers, wait_until
from p2ptrain.membership import report_gossip
from p2ptrain.protocol.messages import Offer
from p2ptrain.protocol.types import PeerId, Seconds
from p2ptrain.strategies.gossip.config import Config

TRIES_PER_TURN = 4
"""The final averaging gives up after this many attempts for each of its turns (guess)."""

FINAL_EXCHANGES = 3
"""Without training, for each doubling of the number of peers."""


class Phase(StrEnum):
    RUN = "training and averaging"
    SETTLE = "local steps done, waiting for peers"
    CONSENSUS = "averaging without training"
    DONE = "done"


PHASES: dict[tuple[Phase, str], Phase] = {
    (Phase.RUN, "local steps done"): Phase.SETTLE,
    (Phase.SETTLE, "others done, or waited long enough"): Phase.CONSENSUS,
    (Phase.CONSENSUS, "averaged often enough"): Phase.DONE,
}


class Ending:
    """Limits the waiting and the final averaging.

    began: when this run of the trainer started.
    has_result: whether this node has adopted a finished peer's result, which needs no more averaging.
    """

    def __init__(self, config: Config) -> None:
        self._config = config
        self.began: Seconds = 0.0
        self.has_result = False
        self._until: Seconds = 0.0
        self._tries_left = 0
        self._best_before: dict[PeerId, Offer | None] = {}

    def begin_waiting(self, ctx: Context) -> None:
        self._until = wait_until(ctx, self._config.settle_s, self.began)

    def is_waiting(self, ctx: Context) -> bool:
        return awaits_stragglers(ctx, self._until)

    def begin_averaging(self, ctx: Context) -> int:
        """Return the number of final turns."""
        partners = len(ctx.partners())
        due = FINAL_EXCHANGES * report_gossip.turns(partners + 1) if partners else 0
        if (
            partners == 1 and ctx.manifest.traits.fine_tunes
        ):  # a pair agrees in one exchange, and these are in f32
            due = min(due, 2)
        self._tries_left = TRIES_PER_TURN * due
        return due

    def may_try(self, ctx: Context) -> bool:
        """Count an attempt to average, and return whether it is worth making."""
        self._tries_left -= 1
        return self._tries_left >= 0 and not self.has_result and bool(ctx.partners())

    def on_averaged(self, partner: PeerId, best: Offer | None) -> None:
        """Record a final exchange, and the best weights that this node had kept before it."""
        self._best_before[partner] = best

    def would_part(self, partner: PeerId, best: Offer) -> bool:
        """Return whether the best weights predate a final exchange with a partner, and would undo it."""
        return self._best_before.get(partner) == best
