"""Builds the kind of this strategy that a swarm's task asks for."""

from p2ptrain.coordination.contract import Context
from p2ptrain.coordination.outer import OuterStrategy, RunView
from p2ptrain.membership.blob_index import BlobIndex
from p2ptrain.protocol.traits import Summaries
from p2ptrain.strategies.summaries.combined import CombinedAdapters
from p2ptrain.strategies.summaries.keeper import HeadKeeper
from p2ptrain.strategies.summaries.local_rounds import AdapterKeeper
from p2ptrain.strategies.summaries.solved import SolvedHead
from p2ptrain.strategies.summaries.spare import SpareSummary


def build(ctx: Context, run: RunView, blobs: BlobIndex) -> OuterStrategy:
    if ctx.manifest.summaries is Summaries.SPARE:
        return SpareSummary(ctx, run)
    if ctx.manifest.summaries is Summaries.COMBINED:
        return CombinedAdapters(ctx, run, AdapterKeeper(ctx, blobs, run))
    return SolvedHead(ctx, run, HeadKeeper(ctx, blobs))
