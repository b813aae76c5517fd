"""Gives members with different data one result when they stop early.

Each has kept the common model as it was at the best overall score, but at slightly different moments. So a
member waits until its partners have stopped too, and then all take the same one of these.
"""

from p2ptrain.coordination.contract import Context
from p2ptrain.protocol.messages import Offer
from p2ptrain.protocol.types import BlobId, PeerId


def stopped_partners(ctx: Context) -> list[tuple[PeerId, Offer]]:
    """Return the members in reach that have stopped with a common model, and their weights."""
    found = []
    for entry in ctx.reports.entries():
        peer, report = entry.report.sender, entry.report.message
        is_common = report.score is not None and report.score.has_stopped and report.score.loss is not None
        is_here = peer != ctx.me and ctx.trusts(peer) and ctx.membership.reachable(peer, ctx.now)
        if is_common and is_here and report.offer is not None:
            found.append((peer, report.offer))
    return found


def choose(ctx: Context, own: Offer, refused: list[BlobId]) -> tuple[PeerId, Offer]:
    """Return the result that all choose, and its holder. One that is final already comes first."""
    others = [(peer, offer) for peer, offer in stopped_partners(ctx) if offer.blob not in refused]
    return min([(ctx.me, own), *others], key=lambda one: (not ctx.has_finished(one[0]), one[1].blob))
