"""Decides when members with their own texts exchange one fragment of their weights at a time.

A difference that is added 60 steps after its snapshots no longer fits the weights, and undoes most of what
averaging gains. A fragment arrives sooner, and all of them together are no more traffic (Streaming DiLoCo,
arXiv 2501.18512).
"""

from p2ptrain.coordination.averaging_rule import LATE_INTERVALS, TEXT_APART
from p2ptrain.coordination.contract import Context
from p2ptrain.coordination.pacing import OWN_DATA_S
from p2ptrain.protocol.types import PeerId, Seconds


def is_late(ctx: Context, exchange_s: Seconds) -> bool:
    """Return whether whole weights arrive late, if exchanging them takes this long."""
    shortest_s = max(TEXT_APART * ctx.pacing.stats.step_s, OWN_DATA_S)
    return ctx.manifest.traits.pretrains and exchange_s >= LATE_INTERVALS * shortest_s


def asks_fragment(ctx: Context, partner: PeerId, exchange_s: Seconds) -> bool:
    """A partner that has finished always sends its whole result."""
    return is_late(ctx, exchange_s) and ctx.is_working(partner)
