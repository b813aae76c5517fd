"""Chooses a swarm's ending, once."""

from p2ptrain.node.ending.apart import SummarisingEnding
from p2ptrain.node.ending.best import BestEnding
from p2ptrain.node.ending.by_metric import MetricEnding
from p2ptrain.node.ending.common import CommonEnding
from p2ptrain.node.ending.contract import Ending, Parts
from p2ptrain.node.ending.last import LastEnding
from p2ptrain.node.ending.solved.combined import CombinedEnding
from p2ptrain.node.ending.solved.ending import SolvedEnding
from p2ptrain.protocol.effects import Split


def ending_for(parts: Parts) -> Ending:
    manifest = parts.ctx.manifest
    if manifest.combines_adapters:
        return CombinedEnding(parts)
    if manifest.solves_head:
        return SolvedEnding(parts)
    # A script owns its weights, and a personal model or a set of columns is not what is offered.
    if manifest.is_attached or manifest.by_columns or parts.tested_on is not Split.TEST:
        return LastEnding(parts)
    if manifest.best_by:
        return MetricEnding(parts)
    if manifest.summarises_rows:
        return SummarisingEnding(parts)
    return CommonEnding(parts) if manifest.learns_from_all else BestEnding(parts)
