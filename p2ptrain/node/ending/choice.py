"""Chooses a swarm's ending, once."""

from p2ptrain.node.ending.best import BestEnding
from p2ptrain.node.ending.by_metric import MetricEnding
from p2ptrain.node.ending.common import CommonEnding
from p2ptrain.node.ending.contract import Ending, Parts
from p2ptrain.node.ending.last import LastEnding
from p2ptrain.node.ending.recorded import RecordedEnding
from p2ptrain.protocol.effects import Split
from p2ptrain.protocol.traits import Summaries


def ending_for(parts: Parts) -> Ending:
    manifest = parts.ctx.manifest
    if manifest.summaries not in (Summaries.NONE, Summaries.SPARE):
        return RecordedEnding(parts)
    # A script owns its weights, and a personal model or a set of columns is not what is offered.
    if manifest.is_attached or manifest.by_columns or parts.tested_on is not Split.TEST:
        return LastEnding(parts)
    if manifest.best_by:
        return MetricEnding(parts)
    return CommonEnding(parts) if manifest.learns_from_all else BestEnding(parts)
